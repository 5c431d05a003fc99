// Texts for numbers, times and names.

export const sum = (list, f = x => x) => list.reduce((total, x) => total + f(x), 0);
export const count = (n, noun) => `${n.toLocaleString('en')} ${noun}${n === 1 ? '' : 's'}`;
export const percent = share => `${Math.floor(100 * (share || 0))}%`;
export const rate = n => `${bytes(n)}/s`;
export const ago = (time, now) => (time ? `${duration((Date.parse(now) - Date.parse(time)) / 1000)} ago` : 'never');
export const clock = time => new Date(time).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' });
export const sentence = (text = '') => text.replace(/^[a-z](?=[a-z]* )/, c => c.toUpperCase());
export const someOf = (names, most) => names.slice(0, most).join(', ') + (names.length > most ? ` +${names.length - most}` : '');
export const tagOf = name => name.split('@')[0];
export const shortName = name => tagOf(name).replace(/^docker\.io\/(library\/)?/, '');
export const shortDigest = (name = '') => name.split(':').at(-1).slice(0, 12);

export function bytes(n = 0) {
  let unit = 0;
  for (; Math.abs(n) >= 1023.5 && unit < 5; unit++) n /= 1024;
  return `${n.toFixed(unit && Math.abs(n) < 99.95 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit]}`;
}

export function duration(seconds) {
  const [size, unit] = [[86400, 'days'], [3600, 'h'], [60, 'min']].find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return `${Math.max(1, Math.round(seconds / size))} ${unit}`;
}
