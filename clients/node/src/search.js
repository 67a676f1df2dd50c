/**
 * The index of the first item that is at least `value`.
 *
 * @template {number | bigint} T
 * @param {ArrayLike<T>} sorted @param {T} value
 */
export function lowerBound(sorted, value) {
  let low = 0;
  let high = sorted.length;
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (sorted[middle] < value) low = middle + 1;
    else high = middle;
  }
  return low;
}
