// Components that several pages use.
import { signal } from '@preact/signals';
import { html } from 'htm/preact';
import { useState } from 'preact/hooks';
import { sentence, someOf, tagOf } from './format.js';
import { hostName, link, request, token } from './state.js';

export const notice = signal(''); // the result of the latest change

export const Card = ({ title, aside, children }) => html`<section class="card">${title && html`<div class="row"><h2>${title}</h2>${aside}</div>`}${children}</section>`;
export const Stat = ({ label, value, note }) => html`<div class="card stat"><span>${label}</span><b>${value}</b><small>${note}</small></div>`;
export const Badge = ({ tone = '', children }) => html`<span class="badge ${tone}">${children}</span>`;
export const Empty = ({ children }) => html`<p class="card empty">${children}</p>`;
export const Pending = ({ of }) => html`<p class="card empty pending">${of?.error ? sentence(of.error) : 'Loading…'}</p>`;
export const Legend = ({ items }) => html`<div class="legend">${Object.entries(items).map(([tone, text]) => html`<span><i class=${tone} />${text}</span>`)}</div>`;
export const HostLink = ({ id }) => html`<a href=${link('hosts', { id })}>${hostName(id)}</a>`;

// prose returns a text of the API as a sentence, with its `commands` as code.
export const prose = text => sentence(text).split('`').map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

// Bar draws amounts, by the names of their colours, as shares of total.
export const Bar = ({ parts, total }) => html`<div class="bar">
  ${Object.entries(parts).map(([tone, n]) => html`<i class=${tone} style=${{ width: `${(100 * n) / total || 0}%` }} />`)}</div>`;

// Paged passes the first rows to its child, a function, and more on request. A long list gets a filter, which searches text(row).
export function Paged({ rows, text, first = 50, children }) {
  const [filter, setFilter] = useState(''), [limit, setLimit] = useState(first);
  const found = rows.filter(r => text(r).toLowerCase().includes(filter.toLowerCase()));
  return html`
    ${(rows.length > 12 || filter) && html`<input type="search" aria-label="Filter" placeholder="Filter" onInput=${e => setFilter(e.target.value)} />`}
    ${children(found.slice(0, limit))}
    ${found.length > limit && html`<button onClick=${() => setLimit(limit + 50)}>Show more (${found.length - limit} left)</button>`}`;
}

// Table shows rows. columns has a function for each heading. The first word of text(row) identifies a row. On a phone, each row becomes a block.
export const Table = ({ rows, text, first, columns }) => html`<${Paged} first=${first} rows=${rows} text=${text}>${shown => html`<table>
  <thead><tr>${Object.keys(columns).map(name => html`<th>${name}</th>`)}</tr></thead>
  <tbody>${shown.map(r => html`<tr key=${text(r).split(' ')[0]}>${Object.entries(columns).map(([name, f]) => html`<td data-label=${name}>${f(r) ?? '–'}</td>`)}</tr>`)}</tbody>
</table>`}<//>`;

// Change is a button that sends a POST after a confirmation. It is there only with the admin token.
export function Change({ verb, what, path, body }) {
  const run = async () => {
    if (!confirm(`${verb} ${what}?`)) return;
    notice.value = `${verb} ${what}…`;
    const result = await request(path, { method: 'POST', body: body && JSON.stringify(body) }).then(r => r.json())
      .then(r => (r.failed ? `done, except on ${someOf(r.failed.map(h => hostName(h.id)), 10)}` : 'done'), e => `failed: ${e.message}`);
    notice.value = `${verb} ${what}: ${result}`;
  };
  return token.value && html`<button aria-label="${verb} ${what}" onClick=${run}>${verb}</button>`;
}

// Pin shows whether the tag of an image is pinned, and lets an operator change that.
export function Pin({ name, pins = [] }) {
  const tag = tagOf(name), pin = pins.find(p => tagOf(p.name) === tag), here = pin?.name === name;
  return html`${pin && html`<${Badge} tone=${here ? 'peer' : 'warn'}>${here ? 'pinned' : 'tag pinned to another digest'}<//>`}
    ${/:[^/]+$/.test(tag) && html`<${Change} verb=${here ? 'Unpin' : 'Pin'} what=${tag} path="images/${here ? 'unpin' : 'pin'}" body=${{ images: [here ? tag : name] }} />`}`;
}
