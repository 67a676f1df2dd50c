/** Counts the requests that ran here, for the response to `lease`. */

const MAX_SLOTS = 256;
export const MAX_COST = 2 ** 32 - 1;

export class Tally {
  /** @type {Map<number, number>} */
  #costs = new Map();
  #requests = 0;
  #busyMs = 0;

  /** @param {number} slot @param {number} cost @param {number} busyMs */
  add(slot, cost, busyMs) {
    if (cost > 0) this.#costs.set(slot, (this.#costs.get(slot) ?? 0) + cost);
    this.#requests += 1;
    this.#busyMs += busyMs;
  }

  /** The load since the previous call. A fraction of a millisecond carries over. */
  take() {
    const named = [...this.#costs].sort(([, a], [, b]) => b - a);
    const others = named.splice(MAX_SLOTS);
    const load = {
      slots: named.map(([slot]) => slot),
      costs: named.map(([, cost]) => cost),
      rest: others.reduce((sum, [, cost]) => sum + cost, 0),
      requests: this.#requests,
      busy_ms: Math.floor(this.#busyMs),
    };
    this.#costs.clear();
    this.#requests = 0;
    this.#busyMs -= load.busy_ms;
    return load;
  }
}
