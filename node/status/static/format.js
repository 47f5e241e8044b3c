// Formats numbers for people. Null means "not known", and is shown as a dash.

export const UNKNOWN = "–";
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const spoken = new Intl.NumberFormat("en", { notation: "compact", compactDisplay: "long", maximumSignificantDigits: 2 });
const plain = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const scientific = new Intl.NumberFormat("en", { notation: "scientific", maximumSignificantDigits: 2 });

export const whole = (n) => plain.format(n);

export const count = (n) => (n < 10000 ? plain : n < 1e15 ? compact : scientific).format(n);

export const inWords = (n) => spoken.format(n);

export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

// The loss of a custom model may have any size and sign.
export function loss(x) {
  if (x === null) return UNKNOWN;
  const size = Math.abs(x);
  if (size >= 100) return compact.format(x);
  return size >= 0.1 || x === 0 ? x.toFixed(3) : size >= 0.001 ? x.toPrecision(3) : x.toExponential(2);
}

// A custom run may train less than one of its units per second.
export const speed = (n) => (n > 0 && n < 10 ? n.toFixed(1) : count(n));

export const percent = (fraction) => (fraction > 0 && fraction < 0.01 ? "under 1\u00a0%" : `${whole(100 * fraction)}\u00a0%`);

export function bytes(n) {
  const units = ["B", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  while (n >= 999.5 && unit < units.length - 1) {
    n /= 1000;
    unit += 1;
  }
  return `${n.toFixed(unit === 0 || n >= 9.95 ? 0 : 1)} ${units[unit]}`;
}

export function duration(s) {
  if (s < 99.5) return `${s.toFixed(0)} s`;
  if (s < 5400) return `${(s / 60).toFixed(0)} min`;
  if (s < 172800) return `${Number((s / 3600).toFixed(1))} h`;
  return `${count(s / 86400)} days`;
}

// Newer values are as fresh as the reports of a running peer can be.
const FRESH_S = 10;

// Such as "2 min old"; empty for a fresh value, and for one that is not known.
export const age = (value, s) => (value === null || s === null || s < FRESH_S ? "" : `${duration(s)} old`);

// The first and the last number of each consecutive range in a sorted list.
export function ranges(numbers) {
  const lasts = numbers.filter((n, i) => numbers[i + 1] !== n + 1);
  return numbers.filter((n, i) => numbers[i - 1] !== n - 1).map((first, i) => [first, lasts[i]]);
}

// Such as "stage 4" or "stages 0–2, 5", from the result of `ranges`.
export function numbered(noun, pairs) {
  const text = pairs.map(([first, last]) => (first === last ? first : `${first}–${last}`)).join(", ");
  return `${noun}${pairs[0][0] === pairs.at(-1)[1] ? "" : "s"} ${text}`;
}

// All ids begin with the same letters, so only the end is shown.
export const shortId = (peer) => `…${peer.slice(-8)}`;

export const peerName = (peer) => peer.name.trim() || (peer.role === "trainer" ? shortId(peer.peer) : "organiser");

export const markText = ({ kind, name }) => ({ rollback: `rolled back to ${name}`, revoked: `${name} was revoked`, amended: name })[kind] ?? `${name} ${kind}`;
