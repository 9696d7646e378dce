// The engine's sentences also serve the terminal. This finds the parts that mean nothing without one.

const COMMAND = /\b(potluck|systemctl|loginctl|launchctl|sudo) [a-z-]|(^|[\s'"(])--[a-z]|[a-z] = \S/;
const ID = /(^|[\s'"(])(?=[a-f]*\d)[0-9a-f]{8,}(?![\w/-]|\.\w)/;
const SYSTEM_ERROR = /os error|d-?bus|org\.freedesktop|exit status/i;

const isPlain = (/** @type {string} */ text) => ![COMMAND, ID, SYSTEM_ERROR].some((pattern) => pattern.test(text));

/**
 * Cuts each sentence before its first clause that is not plain.
 * @param {string} text
 */
export function plainPart(text) {
  if (isPlain(text)) return text;
  const sentences = text.replace(/ \([0-9a-f]{8}\)/g, "").split(/(?<=[.?])\s+/).map((sentence) => {
    const clauses = sentence.split(/(?=[:;] |(?:, or|(?<!, or)) with 'potluck )/);
    const end = clauses.findIndex((clause) => !isPlain(clause));
    return end < 0 ? sentence : end === 0 ? "" : `${clauses.slice(0, end).join("")}.`;
  });
  return sentences.filter(Boolean).join(" ");
}
