// The state of the page, and the connection to the node.
import { computed, effect, signal } from '@preact/signals';
import { useEffect, useRef, useState } from 'preact/hooks';
import { audit, deployments, images, status } from './documents.js';
import { collator, linkRates } from './model.js';
import { PROXY_PROBLEM, receiveEvents } from './socket.js';

const hash = signal(location.hash), visible = signal(!document.hidden);
addEventListener('hashchange', () => { hash.value = location.hash; });
document.addEventListener('visibilitychange', () => { visible.value = !document.hidden; });

export const page = computed(() => hash.value.slice(1).split('?')[0] || 'overview');
export const params = computed(() => Object.fromEntries(new URLSearchParams(hash.value.split('?')[1])));
export const link = (name, query) => `#${name}?${new URLSearchParams(query)}`;
export const token = signal(''), offline = signal('');
export { images, status };
export const swarms = signal(new Map()); // the latest reports on each image, the oldest first
export const rates = signal([]); // of [time, to engines, from upstreams]

// hostName returns what people call the host with that ID.
const names = computed(() => new Map(status.value?.members.map(m => [m.id, m.name])));
export const hostName = id => names.value.get(id) || id.trim();
export const byName = (a, b) => collator.compare(hostName(a.id), hostName(b.id));

// request returns the response of the API. For an error response, it throws the API's message and status.
export async function request(path, options, secret = token.peek()) {
  const headers = { ...options?.headers, ...(secret && { Authorization: `Bearer ${secret}` }) };
  const response = await fetch(`v1/${path}`, { ...options, headers }).catch(() => { throw new Error('the node is not responding'); });
  if (response.ok) return response;
  const message = await response.json().then(r => r.error.message).catch(() => `unexpected response with status ${response.status}`);
  throw Object.assign(new Error(message), { status: response.status });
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

// noteSwarms keeps the reports on these images, and drops all others.
function noteSwarms(reports = []) {
  const earlier = s => (swarms.value.get(s.image) ?? []).filter(old => old.hosts && old.at !== s.at).slice(-8);
  swarms.value = new Map(reports.map(s => [s.image, [...earlier(s), s]]));
}

const handlers = {
  images(data) { images.value = { ...data, images: data.images?.map((image, i) => ({ ...image, state: data.states[i] })) }; },
  swarm(data) { noteSwarms([data]); },
  deployments(data) { noteSwarms(data.swarms); deployments.value = data; },
  audit(data) { audit.value = data; },
  status(data) {
    if (data.error) throw new Error(data.error);
    if (status.value && status.value.collected_at !== data.collected_at) {
      rates.value = [...rates.value.slice(-599), [Date.parse(data.collected_at) / 1000, ...linkRates(status.value, data)]];
    }
    status.value = data;
  },
};

// listen handles events until the stream ends, and returns whether it was established.
// A silent node must not look healthy.
async function listen(query, abort) {
  const watch = () => setTimeout(() => { offline.value = 'timed out waiting for data'; }, 20_000 + 30 * (status.peek()?.members.length ?? 0));
  let timer = watch();
  try {
    return await receiveEvents(query, token.peek(), abort, (name, data) => {
      handlers[name]?.(data);
      clearTimeout(timer);
      [timer, offline.value] = [watch(), ''];
    });
  } finally {
    clearTimeout(timer);
  }
}

// follow listens, and connects again after each failure, until abort. A failure locks the page: while the node is down, any user of its host
// can listen on its port, and would get the admin token.
async function follow(query, abort) {
  // A node that starts between a failed WebSocket and the next request must not be mistaken for a proxy problem.
  let wasReachable = false;
  while (!abort.aborted) {
    let failure;
    const wasOpen = await listen(query, abort).catch(e => { failure = e.message; });
    if (abort.aborted) return;
    [offline.value, token.value] = [failure ?? (offline.peek() || 'the connection was closed'), ''];
    // A browser does not reveal why a WebSocket failed, but an ordinary request does.
    const problem = await request('events', { signal: abort }).then(() => '', e => e.message);
    if (abort.aborted) return;
    if (problem) offline.value = problem;
    else if (wasReachable && !wasOpen && !failure) offline.value = PROXY_PROBLEM;
    wasReachable = !problem;
    await new Promise(resolve => setTimeout(resolve, 2000));
  }
}

const query = computed(() => String(new URLSearchParams({
  images: ['images', 'deployment'].includes(page.value), audit: page.value === 'events',
  ...(page.value === 'deployment' && (params.value.image ? { image: params.value.image } : { deployment: params.value.id || 'latest' })),
})));
// A hidden page with the token must notice when the stream breaks.
const connected = computed(() => visible.value || token.value !== '');
token.subscribe(() => { images.value = undefined; });
effect(() => {
  const stream = new AbortController();
  void token.value; // another token needs another stream
  [swarms.value, deployments.value, audit.value] = [new Map(), undefined, undefined];
  if (connected.value) follow(query.value, stream.signal);
  return () => stream.abort();
});
