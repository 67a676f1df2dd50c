/** Finds the commands that start or end a transaction, in the text of a query. */

const MENTION = /\b(abort|begin|commit|end|prepare|rollback|start)\b/i;
/** Matches a statement's first tokens, joined by spaces. */
const COMMAND = /^(ABORT|BEGIN|COMMIT|END|START|PREPARE(?= TRANSACTION (?!AS |\( ))|ROLLBACK(?! (WORK |TRANSACTION )?TO )) /;
const ROUTINE = /^CREATE (OR REPLACE )?(FUNCTION|PROCEDURE) /;
const HEAD_TOKENS = 4;
const TOKEN = new RegExp([
  /--[^\n\r]*|\/\*/,
  /[eE]'[^'\\]*(?:(?:\\[^]|'')[^'\\]*)*'?|'[^']*'?|"[^"]*"?/,
  /\$(?:[A-Za-z_\x80-\uffff][\w\x80-\uffff]*)?\$/,
  /[A-Za-z_\x80-\uffff][\w$\x80-\uffff]*|\S/,
].map((part) => part.source).join('|'), 'g');
const COMMENT_MARK = /\/\*|\*\//g;

/**
 * Returns the first word of the first such command, in upper case, or null. Savepoints do not count.
 *
 * @param {string} sql
 */
export function transactionCommand(sql) {
  if (!MENTION.test(sql)) return null;
  let [head, length, previous, isInRoutine] = ['', 0, '', false];
  for (const token of tokens(sql)) {
    // The body of a routine has statements of its own, and its END commits nothing.
    const startsBody = previous === 'BEGIN' && token === 'ATOMIC' && ROUTINE.test(head);
    previous = token;
    if (token !== ';' && !startsBody) {
      if (length++ < HEAD_TOKENS) head += `${token} `;
      continue;
    }
    const command = COMMAND.exec(head)?.[1];
    if (command && !(isInRoutine && command === 'END')) return command;
    isInRoutine = startsBody || (isInRoutine && !command);
    [head, length] = ['', 0];
  }
  return null;
}

/** Yields words in upper case, a quote for each string, and a semicolon at the end. Skips comments. @param {string} sql */
function* tokens(sql) {
  const pattern = new RegExp(TOKEN);
  for (let match = pattern.exec(sql); match; match = pattern.exec(sql)) {
    const [token] = match;
    if (token === '/*') {
      pattern.lastIndex = commentEnd(sql, pattern.lastIndex);
    } else if (token.length > 1 && token.startsWith('$')) {
      const end = sql.indexOf(token, pattern.lastIndex);
      pattern.lastIndex = end < 0 ? sql.length : end + token.length;
      yield "'";
    } else if (!token.startsWith('--')) {
      yield /^([eE]?'|")/.test(token) ? "'" : token.toUpperCase();
    }
  }
  yield ';';
}

/** Block comments nest. @param {string} sql @param {number} start the position after the opening mark */
function commentEnd(sql, start) {
  COMMENT_MARK.lastIndex = start;
  for (let depth = 1; depth > 0;) {
    const mark = COMMENT_MARK.exec(sql);
    if (!mark) return sql.length;
    depth += mark[0] === '/*' ? 1 : -1;
  }
  return COMMENT_MARK.lastIndex;
}
