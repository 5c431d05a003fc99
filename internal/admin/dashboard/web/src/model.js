// Conclusions from the documents of the API. Nothing here needs a browser.
import { count, rate, sum } from './format.js';

export const collator = new Intl.Collator('en', { numeric: true });

// No node has these IDs.
export const UPSTREAM = ' upstream', OTHERS = ' others';

export const served = ({ served: s }) => s.disk.bytes + s.peer.bytes + s.upstream.bytes;
const secondsBetween = (a, b) => (Date.parse(b) - Date.parse(a)) / 1000;
const sourcesOf = host => new Map([...Object.entries(host.from_peers ?? {}), [UPSTREAM, host.from_upstream ?? 0]]);

// linkRates returns the bytes a second to engines and from upstreams between two statuses. It leaves out nodes that have restarted.
export function linkRates(before, now) {
  const old = new Map(before.members.map(m => [m.id, m.node]));
  const nodes = now.members.map(m => m.node).filter(n => n && n.boot_id === old.get(n.id)?.boot_id);
  return [served, n => n.upstream.bytes_received].map(f => sum(nodes, n => f(n) - f(old.get(n.id))) / secondsBetween(before.collected_at, now.collected_at));
}

// progressOf returns the progress of a host with the platform that it is receiving, or of which it has most.
// old is its report of some seconds ago, if any.
function progressOf(swarm, host, old, seconds) {
  const bytesOf = (h, platform) => sum(platform, i => h.layers?.[i].bytes ?? 0);
  const isReceiving = platform => platform.some(i => host.layers?.[i].receiving);
  const sizeOf = platform => sum(platform, i => swarm.layers[i].size), largest = Math.max(...swarm.platforms.map(sizeOf));
  const platforms = swarm.platforms.filter(p => sizeOf(p) >= largest / 100); // the tiny ones are attestations
  const platform = (platforms.some(isReceiving) ? platforms.filter(isReceiving) : platforms).reduce((best, p) => (bytesOf(host, p) > bytesOf(host, best) ? p : best));
  const layers = platform.map(i => ({ ...swarm.layers[i], bytes: 0, ...host.layers?.[i] }));
  const total = sizeOf(platform), bytes = bytesOf(host, platform);
  const perSecond = f => (old?.layers && seconds > 0 ? Math.max(0, f(host) - f(old)) / seconds : undefined);
  const state = !host.layers ? 'silent' : host.ready ? 'ready' : layers.some(l => l.receiving) ? 'receiving' : 'idle';
  const sources = [...sourcesOf(host)].filter(([, n]) => n > 0).sort((a, b) => b[1] - a[1])
    .map(([id, n]) => ({ id, bytes: n, active: state === 'receiving' && perSecond(h => sourcesOf(h).get(id) ?? 0) > 0 }));
  const speed = state === 'receiving' ? perSecond(h => bytesOf(h, platform)) : 0;
  // An owner fetches its layer for other hosts, even if its own host does not pull the image. Configs are too small to count.
  const partly = layers.some(l => l.size > total / 100 && !l.bytes && !l.receiving);
  const left = (total - bytes) / speed;
  return { ...host, layers, total, bytes, share: bytes / total, state, sources, speed, partly, left };
}

// causeOf returns the likely reason why a host is slow. node is its status, if any.
function causeOf(host, node) {
  if (node?.store.alarm) return node.store.alarm;
  if (host.limit && !(host.speed < host.limit / 10)) return `limits.peer_download allows only ${rate(host.limit)} from other hosts`;
  if (host.speed === 0) return 'no data received in the last few seconds';
  if (host.sources.every(s => s.id === UPSTREAM)) return 'no data received from other hosts';
  return 'this host may have started later, or have a slower network or disk';
}

// deployment returns the progress of all hosts, those with a problem first. before is an earlier event of the same image.
export function deployment(swarm, before, status) {
  const comparable = before.layers.length === swarm.layers.length;
  const old = new Map(comparable ? before.hosts.map(h => [h.id, h]) : []), nodes = new Map(status.members.map(m => [m.id, m.node]));
  const names = new Map(status.members.map(m => [m.id, m.name]));
  const hosts = swarm.hosts.map(h => progressOf(swarm, { ...h, name: names.get(h.id) || h.id }, old.get(h.id), secondsBetween(before.at, swarm.at)));
  const pulling = hosts.filter(h => h.state === 'ready' || (h.state === 'receiving' && !h.partly));
  const median = pulling.map(h => h.share).sort((a, b) => a - b)[pulling.length >> 1];
  const isSlow = h => (median > 0.2 && h.share < 0.7 * median) || (median === 1 && h.left > 10);
  for (const h of pulling.filter(isSlow)) h.slow = causeOf(h, nodes.get(h.id));
  const rank = h => (h.slow ? 0 : h.error ? 1 : { receiving: 2, ready: 3, idle: 4, silent: 5 }[h.state]);
  return hosts.sort((a, b) => rank(a) - rank(b) || collator.compare(a.name, b.name));
}

// rollout returns the hosts with p2pengine in groups by the digests that their containers run. The groups without the digest of
// the swarm's image come first. A host without a container of that repository is left out.
export function rollout(swarm) {
  const groups = new Map(), digestOf = name => name.split('@')[1];
  for (const host of swarm.hosts) {
    const digests = Object.keys(host.engine?.running ?? {}).map(digestOf).sort(), key = digests.join();
    const share = digests.filter(d => d === digestOf(swarm.image)).length / digests.length;
    if (!groups.has(key)) groups.set(key, { digests, share, hosts: [] });
    groups.get(key).hosts.push(host.id);
  }
  groups.delete('');
  return [...groups.values()].sort((a, b) => a.share - b.share);
}

// graph returns up to `most` hosts, one entry for all others, and the bytes that have passed between them.
export function graph(hosts, most) {
  const all = hosts.length <= most ? hosts : [...hosts.filter(h => h.state !== 'silent'), ...hosts.filter(h => h.state === 'silent')];
  const nodes = all.slice(0, most).sort((a, b) => collator.compare(a.name, b.name)), rest = all.slice(most);
  const shown = new Set([UPSTREAM, ...nodes.map(h => h.id)]), edges = new Map();
  if (rest.length) nodes.push({ id: OTHERS, label: count(rest.length, 'other'), share: sum(rest, h => h.share) / rest.length, state: 'group' });
  for (const h of hosts) {
    for (const source of h.sources) {
      const [from, to] = [source.id, h.id].map(id => (shown.has(id) ? id : OTHERS)), key = `${from}>${to}`, e = edges.get(key);
      if (from !== to) edges.set(key, { key, from, to, bytes: source.bytes + (e?.bytes ?? 0), active: source.active || e?.active });
    }
  }
  return { nodes, edges: [...edges.values()] };
}

// problemText returns a warning as a sentence. The text about an unreachable host has no subject of its own.
export const problemText = w => (w.kind === 'unreachable' && w.member ? `host ${w.name || w.member} ${w.text}` : w.text);

// sharedAdvice returns the advice of a group of warnings, or undefined if it differs between hosts.
export const sharedAdvice = ([first, ...others]) => (others.every(w => w.advice === first.advice) ? first.advice : undefined);

// foldWarnings returns the warnings in groups, in their order. More than `most` warnings of one kind about hosts are one group.
export function foldWarnings(warnings, most) {
  const keyOf = w => (w.member ? `${w.kind} ${w.degrades}` : w), groups = new Map();
  for (const w of warnings) {
    if (!groups.has(keyOf(w))) groups.set(keyOf(w), []);
    groups.get(keyOf(w)).push(w);
  }
  return [...groups.values()].flatMap(group => (group.length > most ? [group] : group.map(w => [w])));
}

// runbook returns the location of the runbook. Pods use the online copy, because the image has no documentation.
export function runbook({ members }) {
  const inPod = members.some(m => m.node?.in_pod);
  return inPod ? 'https://github.com/pullonce/pullonce/blob/main/docs/runbook.md' : '/usr/share/doc/pullonce/runbook.md';
}
