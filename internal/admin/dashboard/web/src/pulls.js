// The pages for the pulls of a host, and for one pull.
import { html } from 'htm/preact';
import { ago, bytes, clock, rate, shortDigest, shortName, sum } from './format.js';
import { Badge, Bar, Card, Empty, Legend, Pending, Table } from './parts.js';
import { byName, hostName, link, params, status, token, useDocument } from './state.js';

const sources = { disk: 'local cache', peer: 'other hosts', upstream: 'upstream' };
const nameOf = pull => shortName(pull.image) || 'name hidden';
const sizeOf = pull => sum(Object.values(pull.bytes));
const origins = pull => Object.entries({ disk: 'the local cache', peer: 'other hosts', upstream: 'the upstream' })
  .filter(([source]) => pull.bytes[source] > 0).map(([source, name]) => `${bytes(pull.bytes[source])} from ${name}`).join(', ');
const seconds = s => (s < 1 ? `${Math.round(1000 * s)} ms` : `${s.toFixed(1)} s`);
const Result = ({ of }) => html`<${Badge} tone=${{ ok: 'good', running: 'peer', cancelled: 'warn' }[of.result] ?? 'bad'}>${of.result}<//>`;

function Waterfall({ pull: p, node }) {
  const layers = p.layers ?? [], total = Math.max(p.seconds, ...layers.map(l => l.start_seconds + l.seconds));
  const facts = l => [
    l.result !== 'ok' && l.result, seconds(l.seconds), l.seconds > 0 && rate(l.bytes / l.seconds),
    l.source && `from ${l.peers?.slice(0, 3).map(hostName).join(', ') ?? sources[l.source]}`, l.waited_for && `waited for ${l.waited_for.replace('_', ' ')}`,
  ].filter(Boolean).join(' · ');
  return html`
    <div class="row"><div class="row"><h1>${nameOf(p)}</h1><${Result} of=${p} /></div><a href=${link('pulls', { node })}>All pulls on ${hostName(node)}</a></div>
    <p class="muted">${bytes(sizeOf(p))} in ${seconds(p.seconds)} · ${p.engine} · ${clock(p.started)}</p>
    ${p.error && html`<p class="card alarm bad">${p.error}</p>`}
    <${Card} title="Waterfall" aside=${html`<${Legend} items=${{ wait: 'time to first byte', ...sources }} />`}><ul class="waterfall">
      <li><span /><div class="row">${[0, 1, 2, 3, 4].map(i => html`<small>${seconds((total * i) / 4)}</small>`)}</div></li>
      <li><span>manifest</span><div><${Bar} parts=${{ wait: p.manifest_seconds }} total=${total} /><small>${seconds(p.manifest_seconds)}</small></div></li>
      ${layers.map(l => html`<li><span><code>${shortDigest(l.digest) || 'layer'}</code> <small>${bytes(l.bytes)}</small></span><div>
        <${Bar} total=${total} parts=${{ gap: l.start_seconds, ...(l.bytes ? { wait: l.first_byte_seconds, [l.source]: l.seconds - l.first_byte_seconds } : { wait: l.seconds }) }} />
        <small>${facts(l)}</small></div></li>`)}
    </ul><//>`;
}

export function Pulls() {
  const s = status.value, { id, node = s.self } = params.value;
  const response = useDocument(`pulls?${new URLSearchParams({ ...(id && { id }), ...(node !== s.self && { node }) })}`);
  if (id && response?.pulls?.length) return html`<${Waterfall} pull=${response.pulls[0]} node=${node} />`;
  return html`
    <div class="row"><h1>Pulls</h1><label>Host <select value=${node} onChange=${e => { location.hash = link('pulls', { node: e.target.value }); }}>
      ${[...s.members].sort(byName).map(m => html`<option key=${m.id} value=${m.id}>${hostName(m.id)}</option>`)}</select></label></div>
    ${!response?.pulls ? html`<${Pending} of=${response} />` : !response.pulls.length ? html`<${Empty}>${id ? `Pull ${id} is not among the recent pulls on ${hostName(node)}. See the node's log for older pulls.` : 'No pulls since this node started.'}<//>` : html`
      <${Card} title="Recent pulls" aside=${html`<${Legend} items=${sources} />`}><${Table} rows=${response.pulls} text=${p => `${p.id} ${p.image}`} columns=${{
        Image: p => html`<a href=${link('pulls', { node, id: p.id })}>${nameOf(p)}</a>`, Result: p => html`<${Result} of=${p} />`,
        Started: p => ago(p.started, s.collected_at), Took: p => seconds(p.seconds), Engine: p => p.engine,
        Size: p => html`${bytes(sizeOf(p))}<${Bar} parts=${p.bytes} total=${sizeOf(p)} /><small>${origins(p)}</small>`,
      }} /><//>`}
    ${!token.value && response?.pulls?.some(p => !p.image) && html`<p class="muted">A locked page shows only the names of images that are known to be public.</p>`}`;
}
