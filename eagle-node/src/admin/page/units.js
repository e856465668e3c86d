/* Numbers as people read them. */
function count(n) {
  if (n == null) return "–";
  if (n >= 1e9) return (n / 1e9).toFixed(2) + " G";
  if (n >= 1e6) return (n / 1e6).toFixed(2) + " M";
  if (n >= 1e4) return (n / 1e3).toFixed(1) + " k";
  return Math.round(n).toLocaleString("en");
}

function bytes(n) {
  if (n == null) return "–";
  let unit = 0;
  for (; n >= 1024 && unit < 5; unit++) n /= 1024;
  const digits = unit && n < 100 ? 1 : 0;
  return n.toFixed(digits) + " " + ["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit];
}

/* Microseconds. */
function us(n) {
  if (n == null) return "–";
  if (n >= 1e6) return (n / 1e6).toFixed(2) + " s";
  if (n >= 1e3) return (n / 1e3).toFixed(1) + " ms";
  return n.toFixed(n < 10 ? 1 : 0) + " µs";
}

/* Seconds, in the two largest units. */
function span(s) {
  if (s >= 86400) return Math.floor(s / 86400) + " d " + Math.floor(s % 86400 / 3600) + " h";
  if (s >= 3600) return Math.floor(s / 3600) + " h " + Math.floor(s % 3600 / 60) + " min";
  if (s >= 60) return Math.floor(s / 60) + " min " + s % 60 + " s";
  return s + " s";
}

function percent(a, b) {
  return b > 0 ? (100 * a / b).toFixed(a < b / 10 ? 1 : 0) + " %" : "–";
}

/* A count with its noun: "1 key", "2 keys". */
function counted(n, singular, plural = singular + "s") {
  return count(n) + " " + (n === 1 ? singular : plural);
}
