// Components that several pages use.
import { html } from 'htm/preact';
import { useState } from 'preact/hooks';
import { sentence } from './format.js';
import { matchesFilter } from './names.js';
import { hostName, link, offline } from './state.js';

export const Card = ({ title, aside, children }) => html`<section class="card">${title && html`<div class="row"><h2>${title}</h2>${aside}</div>`}${children}</section>`;
export const Stat = ({ label, value, note }) => html`<div class="card stat"><span>${label}</span><b>${value}</b><small>${note}</small></div>`;
export const Badge = ({ tone = '', children }) => html`<span class="badge ${tone}">${children}</span>`;
export const Empty = ({ children }) => html`<p class="card empty">${children}</p>`;
export const Pending = ({ of }) => html`<p class="card empty pending">${offline.value ? 'Unavailable while this page is disconnected.' : of?.error ? sentence(of.error) : 'Loading…'}</p>`;
export const Legend = ({ items }) => html`<div class="legend">${Object.entries(items).map(([tone, text]) => html`<span><i class=${tone} />${text}</span>`)}</div>`;
export const HostLink = ({ id }) => html`<a href=${link('hosts', { id })}>${hostName(id)}</a>`;

// prose returns a text of the API as a sentence, with its `commands` as code.
export const prose = text => sentence(text).split('`').map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

// Bar draws amounts, by the names of their colours, as shares of total.
export const Bar = ({ parts, total }) => html`<div class="bar">
  ${Object.entries(parts).map(([tone, n]) => html`<i class=${tone} style=${{ width: `${(100 * n) / total || 0}%` }} />`)}</div>`;

// Paged passes the first rows to its child, a function, and more on request. A long list gets a filter, which searches text(row).
// The browser's history stores the filter under the list's name, so that Back restores it.
export function Paged({ name = '', rows, text, first = 50, children }) {
  const [filter, setFilter] = useState(history.state?.[name] ?? ''), [limit, setLimit] = useState(first);
  const onInput = ({ target: { value } }) => { setFilter(value); history.replaceState({ ...history.state, [name]: value }, ''); };
  const found = rows.filter(r => matchesFilter(text(r), filter));
  return html`
    ${(rows.length > 12 || filter) && html`<input type="search" aria-label="Filter" placeholder="Filter" value=${filter} onInput=${onInput} />`}
    ${filter && !found.length ? html`<p class="muted">Nothing matches this filter.</p>` : children(found.slice(0, limit))}
    ${found.length > limit && html`<button onClick=${() => setLimit(limit + 50)}>Show more (${found.length - limit} left)</button>`}`;
}

// Table shows rows. columns has a function for each heading. The first word of text(row) identifies a row. On a phone, each row becomes a block.
export const Table = ({ rows, text, first, columns }) => html`<${Paged} name=${Object.keys(columns).join()} first=${first} rows=${rows} text=${text}>${shown => html`<table>
  <thead><tr>${Object.keys(columns).map(name => html`<th>${name}</th>`)}</tr></thead>
  <tbody>${shown.map(r => html`<tr key=${text(r).split(' ')[0]}>${Object.entries(columns).map(([name, f]) => html`<td data-label=${name}>${f(r) ?? '–'}</td>`)}</tr>`)}</tbody>
</table>`}<//>`;
