// The state of the page, and the connection to the node.
import { computed, effect, signal } from '@preact/signals';
import { useEffect, useRef, useState } from 'preact/hooks';
import { linkRates } from './model.js';

const hash = signal(location.hash), visible = signal(!document.hidden);
addEventListener('hashchange', () => { hash.value = location.hash; });
document.addEventListener('visibilitychange', () => { visible.value = !document.hidden; });

export const page = computed(() => hash.value.slice(1).split('?')[0] || 'overview');
export const params = computed(() => Object.fromEntries(new URLSearchParams(hash.value.split('?')[1])));
export const link = (name, query) => `#${name}?${new URLSearchParams(query)}`;
export const token = signal(''), offline = signal(''), status = signal(), images = signal();
export const swarms = signal([]); // the latest events, the oldest first
export const rates = signal([]); // of [time, to engines, from upstreams]

// hostName returns what people call the host with that ID.
const names = computed(() => new Map(status.value?.members.map(m => [m.id, m.name])));
export const hostName = id => names.value.get(id) || id.trim();
const collator = new Intl.Collator('en', { numeric: true });
export const byName = (a, b) => collator.compare(hostName(a.id), hostName(b.id));

// watched is the image of the deployment page. Without a choice, it changes only to an image that more hosts receive.
let busiest;
export const watched = computed(() => {
  const score = i => 4 * (i.receiving ?? 0) + 2 * (i.name === busiest) + !!i.warm_until;
  busiest = images.value?.images?.reduce((a, b) => ((score(b) - score(a) || b.bytes - a.bytes) > 0 ? b : a)).name;
  return params.value.image ?? busiest;
});

// request returns the response of the API. It throws the API's message for an error.
export async function request(path, options, secret = token.peek()) {
  const response = await fetch(`v1/${path}`, { ...options, headers: secret ? { Authorization: `Bearer ${secret}` } : {} });
  if (!response.ok) throw new Error((await response.json()).error.message);
  return response;
}

// useDocument returns the response to a GET, { error }, or undefined before the first response. It repeats the request after each status event.
export function useDocument(path) {
  const [response, setResponse] = useState({}), pending = useRef(), key = token.value + path;
  useEffect(() => {
    if (pending.current === key) return;
    pending.current = key;
    request(path).then(r => r.json()).catch(e => ({ error: e.message })).then(value => {
      if (pending.current !== key) return;
      pending.current = undefined;
      setResponse({ key, value });
    });
  }, [key, status.value]);
  return response.key === key ? response.value : undefined;
}

const handlers = {
  images(data) { images.value = data; },
  swarm(data) { swarms.value = [...swarms.value.filter(s => s.image === data.image).slice(-8), data]; },
  status(data) {
    if (data.error) throw new Error(data.error);
    if (status.value && status.value.collected_at !== data.collected_at) {
      rates.value = [...rates.value.slice(-599), [Date.parse(data.collected_at) / 1000, ...linkRates(status.value, data)]];
    }
    status.value = data;
  },
};

// listen handles events until the stream ends. EventSource cannot send the admin token. A silent node must not look healthy.
async function listen(query, abort) {
  const watch = () => setTimeout(() => { offline.value = 'timed out waiting for data'; }, 20_000 + 30 * (status.peek()?.members.length ?? 0));
  let timer = watch();
  try {
    const reader = (await request(`events?${query}`, { signal: abort })).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = '', chunk; !(chunk = await reader.read()).done && !abort.aborted;) {
      const events = (rest + chunk.value).split('\n\n');
      rest = events.pop();
      for (const [, name, data] of events.map(e => e.match(/^event: (\w+)\ndata: (.*)/s))) handlers[name]?.(JSON.parse(data));
      clearTimeout(timer);
      [timer, offline.value] = [watch(), ''];
    }
  } finally {
    clearTimeout(timer);
  }
}

// follow listens, and connects again after each failure, until abort. A failure locks the page: while the node is down, any user of its host
// can listen on its port, and would get the admin token.
async function follow(query, abort) {
  while (!abort.aborted) {
    const reason = await listen(query, abort).then(() => 'the connection was closed', e => e.message);
    if (!abort.aborted) [offline.value, token.value] = [reason, ''];
    await new Promise(resolve => setTimeout(resolve, 2000));
  }
}

const query = computed(() => String(new URLSearchParams({
  images: ['images', 'deployment'].includes(page.value), image: (page.value === 'deployment' && watched.value) || '',
})));
// A hidden page with the token must notice when the stream breaks.
const connected = computed(() => visible.value || token.value !== '');
token.subscribe(() => { images.value = undefined; });
effect(() => {
  const stream = new AbortController();
  void token.value; // another token needs another stream
  swarms.value = [];
  if (connected.value) follow(query.value, stream.signal);
  return () => stream.abort();
});
