// Shows how one image spreads through the farm.
import { html } from 'htm/preact';
import { bytes, count, duration, percent, rate, shortDigest, someOf, sum } from './format.js';
import { BlockedNotice } from './imagestate.js';
import { UPSTREAM, deployment, graph, rollout } from './model.js';
import { hostLabels } from './names.js';
import { Card, HostLink, Legend, Paged, Pending, Stat, Table, Bar } from './parts.js';
import { hostName, status } from './state.js';

const toneOf = h => (h.slow || h.error ? 'bad' : h.state === 'ready' ? 'good' : 'peer');
const RADIUS = 25; // of a host in the picture

// arrow returns a path between the edges of two circles. It bends to the centre, and to one side so that the way back has its own path.
function arrow(a, b) {
  const via = { x: 0.27 * (a.x + b.x) + 0.07 * (b.y - a.y), y: 0.27 * (a.y + b.y) - 0.07 * (b.x - a.x) };
  const edge = (p, gap) => {
    const share = (RADIUS + gap) / Math.hypot(via.x - p.x, via.y - p.y);
    return `${p.x + share * (via.x - p.x)},${p.y + share * (via.y - p.y)}`;
  };
  return `M${edge(a, 3)} Q${via.x},${via.y} ${edge(b, 14)}`;
}

// Picture draws the upstream and the hosts on a circle, with an arrow for each pair that has exchanged bytes.
function Picture({ hosts, upstream }) {
  const { nodes, edges } = graph(hosts, 12), most = Math.max(...edges.map(e => e.bytes));
  if (edges.some(e => e.from === UPSTREAM)) nodes.unshift({ id: UPSTREAM, label: upstream });
  const at = new Map(nodes.map((n, i) => {
    const angle = (2 * Math.PI * i) / nodes.length;
    return [n.id, nodes.length > 1 ? { x: 222 * Math.sin(angle), y: -205 * Math.cos(angle) } : { x: 0, y: 0 }];
  }));
  const labels = hostLabels(nodes.map(n => n.name ?? n.id)), label = n => n.label ?? labels[nodes.indexOf(n)];
  return html`<svg class="swarm" viewBox="-280 -262 560 524" role="img" aria-label="Diagram of image transfers between hosts. The host list provides the same information.">
    ${['peer', 'upstream'].map(tone => html`<marker id=${tone} class=${tone} markerUnits="userSpaceOnUse" overflow="visible" orient="auto"><path d="M0,-4.5 8,0 0,4.5" /></marker>`)}
    ${edges.sort((a, b) => b.key.localeCompare(a.key)).map(e => {
      const d = arrow(at.get(e.from), at.get(e.to)), tone = e.from === UPSTREAM ? 'upstream' : 'peer', weight = e.bytes / most;
      return html`<g key=${e.key} class="edge ${tone}"><title>${hostName(e.from)} to ${hostName(e.to)}: ${bytes(e.bytes)}</title>
        <path d=${d} stroke-width=${0.8 + 5 * weight} opacity=${e.from === UPSTREAM ? 0.8 : 0.14 + 0.45 * weight} marker-end="url(#${tone})" />
        ${e.active && html`<path class="dots" d=${d} stroke-width=${2.5 + 5 * weight} />`}</g>`;
    })}
    ${nodes.map(n => html`<g key=${n.id} class="node ${n.id === UPSTREAM ? 'upstream' : toneOf(n)}" transform="translate(${at.get(n.id).x} ${at.get(n.id).y})">
      <title>${hostName(n.id)}</title><circle r=${RADIUS} />
      <circle class="ring" r=${RADIUS} pathLength="1" stroke-dasharray=${n.share < 1 ? `${n.share} 1` : 'none'} transform="rotate(-90)" />
      ${n.id === UPSTREAM ? html`<path d="M-7,8a6,6 0 0 1 -1,-12a8,8 0 0 1 15.5,1a5.5,5.5 0 0 1 0,11z" />`
        : n.state === 'ready' ? html`<path d="M-9,0 -3,7 9,-7" />` : html`<text y="5">${n.state === 'silent' ? '?' : percent(n.share)}</text>`}
      <text class="name" y=${at.get(n.id).y < -1 ? -36 : 46}>${label(n)}</text></g>`)}
  </svg>`;
}

// Pieces draws one block for each layer of a host.
const Pieces = ({ layers, total }) => html`<div class="pieces">${layers.filter(l => l.size > total / 1000).map(l => {
  const digits = [...(l.bytes === l.size ? '9' : (l.pieces ?? '0'))];
  return html`<svg style=${{ flexGrow: l.size }} viewBox="0 0 ${digits.length} 1" preserveAspectRatio="none" aria-hidden="true">
    ${digits.map((d, x) => d > 0 && html`<rect x=${x} width="1" height="1" opacity=${d / 9} />`)}</svg>`;
})}</div>`;

function Host({ host: h }) {
  const from = someOf(h.sources.map(s => hostName(s.id)), 3);
  const text = {
    ready: 'ready', late: 'has the image now', silent: 'unknown', idle: h.share === 1 ? 'cached, but not ready' : h.bytes ? `${percent(h.share)} cached, not pulling` : 'not pulling',
    receiving: h.speed ? `${rate(h.speed)} · ${h.partly ? 'some layers only' : `${duration(h.left)} left`}` : 'receiving',
  }[h.state];
  return html`<li class="${toneOf(h)} ${h.state}">
    <div class="line"><${HostLink} id=${h.id} /><small>${from && `from ${from}`}</small><span>${text}${h.uncounted && ' · not counted'}</span></div>
    <${Pieces} ...${h} />${(h.error || h.slow) && html`<p class="cause">${h.error ?? `Slow: ${h.slow}`}</p>`}</li>`;
}

// Containers shows which digests of the image's repository the containers run.
function Containers({ swarm }) {
  const groups = rollout(swarm), total = sum(groups, g => g.hosts.length);
  const version = g => (g.share === 1 ? 'selected version' : g.share > 0 ? 'mixed versions' : 'different version');
  return total > 0 && html`<${Card} title="Running containers"><${Table} rows=${groups} text=${g => `${g.digests.join()} ${g.hosts.map(hostName).join(' ')}`} columns=${{
    Digest: g => html`<code>${g.digests.map(shortDigest).join(' and ')}</code>`, Version: version,
    Share: g => html`${count(g.hosts.length, 'host')}<${Bar} parts=${{ [g.share === 1 ? 'good' : 'peer']: g.hosts.length }} total=${total} />`,
    Hosts: g => someOf(g.hosts.map(hostName), 10),
  }} /><//>`;
}

const IncompleteFigures = ({ ids }) => ids && html`<p class="muted">The transfer figures are incomplete, because there are no transfer records from ${someOf(ids.map(hostName).sort(), 3)} for some layers.
  ${' '}A node keeps these records only for recent downloads, and loses them when it restarts.</p>`;

// Figures shows the latest of the reports. After an unsuccessful deployment, no host counts as ready, even if its download has finished since.
function Figures({ reports, failure }) {
  const swarm = reports.at(-1), afterFailure = h => (failure && h.state === 'ready' ? { ...h, state: 'late' } : h);
  const hosts = deployment(swarm, reports[0], status.value).map(afterFailure), receiving = hosts.filter(h => h.state === 'receiving');
  const whole = receiving.filter(h => !h.partly), [last] = [...(whole.length ? whole : receiving)].sort((a, b) => b.left - a.left);
  const fetched = swarm.upstream_bytes, shared = swarm.peer_bytes, amount = n => `${swarm.unrecorded ? 'at least ' : ''}${bytes(n)}`;
  const late = sum(hosts, h => toneOf(h) === 'bad'), uncounted = hosts.length - swarm.counted;
  const layers = swarm.layers.map((l, i) => ({
    ...l, done: sum(swarm.hosts, h => h.layers?.[i].bytes === l.size), receiving: sum(swarm.hosts, h => !!h.layers?.[i].receiving),
  }));
  return html`
    <div class="stats">
      ${failure ? html`<${Stat} label="Hosts ready" value=${failure.counted ? `${failure.ready ?? 0} of ${failure.counted}` : '–'} note="when the deployment ended" />`
        : html`<${Stat} label="Hosts ready" value="${swarm.ready} of ${swarm.counted}" note="${receiving.length} receiving${late > 0 ? `, ${late} slow or failing` : ''}${uncounted > 0 ? `, ${uncounted} not counted` : ''}" />`}
      <${Stat} label="Time left" value=${Number.isFinite(last?.left) ? duration(last.left) : '–'} note=${last ? `until ${hostName(last.id)} has all layers` : 'no downloads in progress'} />
      <${Stat} label="From the upstream" value=${amount(fetched)} note="for an image of ${bytes(hosts[0].total)}" />
      <${Stat} label="Shared between hosts" value=${amount(shared)} note="${percent(shared / (shared + fetched))} of ${swarm.unrecorded ? 'the recorded transfers' : 'all data transferred'}" />
    </div>
    <${IncompleteFigures} ids=${swarm.unrecorded} />
    <${Containers} swarm=${swarm} />
    <div class="pair">
      <${Card} title="Swarm" aside=${html`<${Legend} items=${{ upstream: 'from the upstream', peer: 'from another host' }} />`}>
        <${Picture} hosts=${hosts} upstream=${swarm.image.split('/')[0]} /><//>
      <${Card} title="Hosts" aside=${html`<small>each block is a layer</small>`}>
        <${Paged} rows=${hosts} text=${h => `${hostName(h.id)} ${h.state}`}>${shown => html`<ul class="hosts">${shown.map(h => html`<${Host} key=${h.id} host=${h} />`)}</ul>`}<//><//>
    </div>
    <${Card} title="Layers and config"><${Table} rows=${layers} text=${l => l.digest} columns=${{
      Digest: l => html`<code>${shortDigest(l.digest)}</code>`, Size: l => bytes(l.size),
      Hosts: l => html`${l.done} complete, ${l.receiving} receiving<${Bar} parts=${{ good: l.done, peer: l.receiving }} total=${hosts.length} />`,
    }} /><//>`;
}

// Progress shows the reports on an image. entry is the image in the list of images, if any. failure describes its deployment, if that was unsuccessful.
export function Progress({ reports, entry, failure }) {
  const swarm = reports?.at(-1);
  if (entry?.state.blocked) return html`<${BlockedNotice} state=${entry.state} />${swarm?.hosts && html`<${Containers} swarm=${swarm} />`}`;
  return swarm?.hosts ? html`<${Figures} reports=${reports} failure=${failure} />` : html`<${Pending} of=${swarm} />`;
}
