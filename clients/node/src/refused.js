/** Why bytes were refused, one word for each reason, as `vectors/README.md` lists them for every client. */
export const REASONS = Object.freeze({
  length: 'the snapshot is empty or too large',
  checksum: 'the bytes are not those that were sent',
  format: 'a newer snapshot format: upgrade this package',
  malformed: 'not a message of its kind, a field that is no value, or sections that do not fit',
  cluster: 'another control plane answered',
  ring: 'another ring was sent',
  fork: 'fork: the client has this epoch with a different checksum',
  not_newer: 'this epoch or a newer one is held',
  predecessor: 'the next epoch does not name the held one as its predecessor',
  unknown_layout: 'unknown layout: upgrade this package',
  unknown_hash: 'unknown hash function: upgrade this package',
  unknown_state: 'a member is read whose state is unknown to this version: upgrade this package',
  sense: 'the snapshot decodes but is inconsistent',
  base: 'a delta from a snapshot that is not the one held',
});

/** What was received or read is not taken. Whoever refuses keeps what is held, counts `why`, and says it. */
export class Refused extends Error {
  /** @param {keyof typeof REASONS} why @param {string} message */
  constructor(why, message) {
    super(`${why}: ${message}`);
    this.name = 'Refused';
    this.why = why;
  }
}
