// Compares two values line by line.

const CONTEXT_LINES = 2;
// The limit on (old lines × new lines) for an exact comparison. Beyond it, all lines between the first and the last
// change are shown as changed.
const LINE_PAIRS_MAX = 4_000_000;

/** Return the lines of a unified diff. Each starts with "-", "+" or " ". A null replaces omitted unchanged lines. */
export function diffLines(before, after) {
  const olds = before.split("\n");
  const news = after.split("\n");
  const shorter = Math.min(olds.length, news.length);
  let head = 0; // the number of equal lines at the start
  let tail = 0; // the number of equal lines at the end
  while (head < shorter && olds[head] === news[head]) head++;
  while (head + tail < shorter && olds.at(-1 - tail) === news.at(-1 - tail)) tail++;

  const lines = [
    ...marked(" ", olds.slice(0, head)),
    ...align(olds.slice(head, olds.length - tail), news.slice(head, news.length - tail)),
    ...marked(" ", olds.slice(olds.length - tail)),
  ];

  const isNearChange = index =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(line => line[0] !== " ");
  return lines
    .map((line, index) => (isNearChange(index) ? line : null))
    .filter((line, index, all) => line !== null || all[index - 1] !== null);
}

const marked = (sign, lines) => lines.map(line => sign + line);

/** Mark the lines outside a longest common subsequence as removed or added. */
function align(olds, news) {
  if (olds.length * news.length > LINE_PAIRS_MAX) return [...marked("-", olds), ...marked("+", news)];
  const width = news.length + 1;
  const lengths = new Uint16Array((olds.length + 1) * width);
  // The length of the longest common subsequence of `olds.slice(i)` and `news.slice(j)`.
  const common = (i, j) => lengths[i * width + j];
  for (let i = olds.length - 1; i >= 0; i--) {
    for (let j = news.length - 1; j >= 0; j--) {
      lengths[i * width + j] =
        olds[i] === news[j] ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
    }
  }

  const lines = [];
  let i = 0;
  let j = 0;
  while (i < olds.length && j < news.length) {
    if (olds[i] === news[j]) {
      lines.push(` ${olds[i]}`);
      i++;
      j++;
    } else if (common(i + 1, j) >= common(i, j + 1)) {
      lines.push(`-${olds[i]}`);
      i++;
    } else {
      lines.push(`+${news[j]}`);
      j++;
    }
  }
  return [...lines, ...marked("-", olds.slice(i)), ...marked("+", news.slice(j))];
}
