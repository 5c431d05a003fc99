// The pages for hosts, images and the catalog.
import { html } from 'htm/preact';
import { Change, ServerOnly } from './changes.js';
import { ago, bytes, count, duration, shortDigest, shortName, someOf } from './format.js';
import { ImageBadges, Rules, searchText } from './imagestate.js';
import { DrainButton, DrainStatus, Reboot } from './maintenance.js';
import { served } from './model.js';
import { Badge, Bar, Card, Empty, HostLink, Pending, Stat, Table, prose } from './parts.js';
import { byName, hostName, images, link, offline, params, status, useDocument } from './state.js';

const stateOf = m => m.node?.state ?? (m.state === 'gone' ? 'gone' : 'no response');
const roleOf = m => (m.server ? 'server' : 'agent');
const voterState = v => (!v.alive ? 'no response' : v.problem ? 'cannot write' : 'up');
const tones = { active: 'good', up: 'good', gone: 'bad', 'no response': 'bad', 'cannot write': 'bad' };

// State shows a state of a host or voter, in the words of p2pctl.
const State = ({ of }) => (offline.value ? html`<${Badge}>unknown<//>` : html`<${Badge} tone=${tones[of] ?? 'warn'}>${of}<//>`);

function Host({ member: m }) {
  const n = m.node;
  return html`
    <div class="row"><div class="row"><h1>${hostName(m.id)}</h1><${State} of=${stateOf(m)} />
      <${DrainButton} member=${m} />
      ${m.state === 'gone' && html`<${Change} verb="Forget" what=${hostName(m.id)} path="nodes/remove?${new URLSearchParams({ id: m.id })}" />`}</div>
      <a href=${link('pulls', { node: m.id })}>View pulls on this host</a></div>
    <p class="muted">${[roleOf(m), m.id, m.peer_address, m.zone, m.version, n && `up for ${duration(n.uptime_seconds)}`, m.error].filter(Boolean).join(' · ')}</p>
    ${n && html`<${DrainStatus} member=${m} />`}
    ${m.id !== status.value.self && html`<${ServerOnly} action="drain or forget another host" />`}
    ${n && html`<div class="stats">
      <${Stat} label="Cache" value=${bytes(n.store.bytes)} note=${n.store.free_bytes >= 0 && `${bytes(n.store.free_bytes)} free on disk`} />
      <${Stat} label="Served to the engine" value=${bytes(served(n))} note="since the node started" />
      <${Stat} label="Sent to other hosts" value=${bytes(n.peers.bytes_sent)} note="${bytes(n.peers.bytes_received)} received" />
      <${Stat} label="From upstreams" value=${bytes(n.upstream.bytes_received)} note="${count(n.upstream.requests, 'request')} since the node started" /></div>`}
    <${Card} title="If you reboot this host"><${Reboot} member=${m} /><//>`;
}

// Census sums up a farm whose table is too long to read.
function Census({ members, warned }) {
  const having = f => members.filter(f).length, distinct = f => [...new Set(members.map(f))].filter(Boolean).sort();
  const versions = distinct(m => m.version), gone = having(m => stateOf(m) === 'gone');
  return html`<div class="stats">
    <${Stat} label="Hosts" value=${members.length.toLocaleString('en')} note="${count(having(m => m.server), 'server')}, ${count(distinct(m => m.zone).length || 1, 'zone')}" />
    <${Stat} label="Not responding" value=${having(m => !m.node)} note="${gone} marked as gone" />
    <${Stat} label="Hosts with warnings" value=${warned} note="excluding unresponsive hosts" />
    <${Stat} label="Versions" value=${versions.length} note=${someOf(versions, 3)} /></div>`;
}

export function Hosts() {
  const s = status.value, chosen = s.members.find(m => m.id === params.value.id), ifResponded = f => m => m.node && f(m.node);
  if (chosen) return html`<${Host} member=${chosen} />`;
  const warnings = new Map(s.members.map(m => [m.id, []]));
  for (const w of s.warnings) warnings.get(w.member)?.push(w);
  const of = m => warnings.get(m.id), kindsOf = m => [...new Set(of(m).map(w => w.kind))].join(', ');
  const rank = m => [!m.node, of(m).some(w => w.degrades), stateOf(m) !== 'active', of(m).length > 0, m.server, true].indexOf(true);
  const rows = [...s.members].sort((a, b) => rank(a) - rank(b) || b.server - a.server || byName(a, b));
  const text = m => `${m.id} ${m.name} ${roleOf(m)} ${m.zone} ${m.peer_address} ${m.version} ${stateOf(m)} ${kindsOf(m)}`;
  return html`<h1>Hosts</h1>${rows.length > 12 && !offline.value && html`<${Census} members=${rows} warned=${rows.filter(m => m.node && of(m).some(w => w.degrades)).length} />`}
  <${Card}><${Table} rows=${rows} text=${text} columns=${{
    Host: m => html`<${HostLink} id=${m.id} /> <small>${m.zone}</small>`, Role: roleOf,
    State: m => html`<div class="tags"><${State} of=${stateOf(m)} />
      ${m.node && kindsOf(m) && html`<${Badge} tone=${of(m).some(w => w.degrades) ? 'bad' : 'warn'}>${kindsOf(m)}<//>`}</div>`,
    Address: m => m.peer_address,
    Cache: ifResponded(({ store }) => html`${bytes(store.bytes)}${store.max_bytes > 0 && html` <small>of ${bytes(store.budget_bytes)}</small>
      <${Bar} parts=${{ disk: store.bytes }} total=${Math.max(store.budget_bytes, store.bytes)} />`}`),
    Served: ifResponded(n => bytes(n.savings.total.served_bytes)), 'From upstreams': ifResponded(n => bytes(n.savings.total.upstream_bytes)),
    'Last request': ifResponded(n => ago(n.last_engine_request, s.collected_at)),
  }} /><//>`;
}

// gaps says what a list of images lacks.
const gaps = list => [
  list.hidden && `Unlock to see ${count(list.hidden, 'private or blocked image')}.`, list.without_hosted && 'Hosted images are not shown because the catalog is unavailable.',
  list.failed && `${count(list.failed.length, 'host')} did not respond.`, list.truncated && 'The list is truncated because there are too many images.',
].filter(Boolean).join(' ');

const NoImages = () => (!images.value || images.value.error ? html`<${Pending} of=${images.value} />`
  : html`<${Empty}>${gaps(images.value) || 'No images yet. Pull an image on any host to see it here.'}<//>`);

export function Images() {
  const list = images.value, { members } = status.value.totals;
  if (!list?.images) return html`<h1>Images</h1><${NoImages} /><${Rules} list=${list} />`;
  return html`<h1>Images</h1><${Card}><${Table} rows=${list.images} text=${searchText} columns=${{
    Image: i => html`<a href=${link('deployment', { image: i.name })}>${shortName(i.name)}</a>`,
    Digest: i => html`<code>${shortDigest(i.name)}</code>`, Size: i => bytes(i.bytes),
    Hosts: ({ hosts = [], receiving = 0 }) => html`${hosts.length} of ${members}${receiving > 0 && `, ${receiving} receiving`}
      <${Bar} parts=${{ good: hosts.length, peer: receiving }} total=${members} />`,
    State: i => html`<${ImageBadges} image=${i} withKind />`,
  }} /><//><p class="muted">${gaps(list)}</p><${ServerOnly} action="pin or unpin a tag" /><${Rules} list=${list} />`;
}

export function Catalog() {
  const c = useDocument('catalog'), { hosted, catalog_state } = status.value;
  if (!c?.voters) return html`<h1>Catalog</h1><${Pending} of=${c} />`;
  return html`<div><h1>Catalog</h1><p class="muted">The catalog stores hosted tags, pins, users and the host list on the servers. Status on this node: ${catalog_state}.</p></div>
    ${c.degraded && html`<p class="card alarm bad">${prose(c.advice || c.problem)}</p>`}
    <div class="stats">
      <${Stat} label="Leader" value=${c.leader ? hostName(c.leader) : 'none'} note="term ${c.term}, log entry ${c.commit}" />
      <${Stat} label="Catalog failure tolerance" value=${Math.max(0, c.failure_tolerance)} note="of ${count(c.voters.length, 'voter')} can fail without losing quorum" />
      <${Stat} label="Hosted content" value=${bytes(hosted?.bytes)} note=${count(hosted?.blobs ?? 0, 'replica')} />
      <${Stat} label="Under-replicated blobs" value=${hosted?.underreplicated_blobs ?? 0}
        note="${hosted?.at_risk_blobs ?? 0} with one replica, ${hosted?.lost ?? 0} with none" /></div>
    <${Card} title="Voters"><${Table} rows=${c.voters} text=${v => `${v.node}${v.replica} ${v.name}`} columns=${{
      Host: v => html`<${HostLink} id=${v.node} /> <small>${v.zone}</small>`, Role: v => (v.leader ? 'leader' : 'voter'),
      State: v => html`<${State} of=${voterState(v)} /> <small>${v.problem}</small>`,
      'Log entries behind': v => (v.lag_entries < 0 ? 'unknown' : v.lag_entries),
    }} /><//>`;
}
