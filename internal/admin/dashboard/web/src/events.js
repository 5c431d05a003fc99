// @ts-check
// The page that lists the farm's recent changes, and the parts that describe one change.
import { html } from 'htm/preact';
import { audit } from './documents.js';
import { clock, shortDigest, shortName } from './format.js';
import { Badge, Card, Empty, Pending, Table } from './parts.js';

/** @import { FarmEvent } from './types.js' */

const MAX_LISTED_IMAGES = 3;

/** @type {Record<string, string>} */
const tones = { running: 'peer', succeeded: 'good', degraded: 'warn', failed: 'bad', abandoned: 'bad' };

/** @param {FarmEvent} event */
export function toneOf({ result = '' }) {
  return tones[result] ?? '';
}

/** @param {{ event: FarmEvent }} props */
export function Result({ event }) {
  return html`<${Badge} tone=${toneOf(event)}>${event.result}<//>`;
}

/** @param {{ name: string }} props an image name, which may lack its digest */
export function Digest({ name }) {
  return name.includes('@') ? html`<code class="muted">${shortDigest(name)}</code>` : null;
}

/** @param {{ event: FarmEvent }} props */
export function Target({ event }) {
  const { images = [], omitted_images: omitted = 0, target } = event;
  const listed = images.slice(0, MAX_LISTED_IMAGES);
  const others = images.length + omitted - listed.length;
  return html`
    ${listed.map(name => html`<div>${shortName(name)} <${Digest} name=${name} /></div>`)}
    ${others > 0 && html`<div>and ${others} more</div>`}
    ${target && html`<div>${target}</div>`}`;
}

/**
 * Returns the text that the filter searches for an event. Its first word is the event's ID.
 * @param {FarmEvent} event
 */
export function eventText({ id, by, action, images, target, result, reason }) {
  return [id, by, action, images, target, result, reason].flat().join(' ');
}

/** @type {Record<string, (event: FarmEvent) => unknown>} */
const columns = {
  Time: event => clock(event.time),
  Actor: event => event.by,
  Action: event => event.action,
  Target: event => html`<${Target} event=${event} />`,
  Details: event => html`${event.result && html`<${Result} event=${event} />`} ${event.reason}`,
};

export function Events() {
  const { events, stale } = audit.value ?? {};
  if (!events) {
    return html`<h1>Events</h1><${Pending} of=${audit.value} />`;
  }

  return html`
    <h1>Events</h1>
    ${stale && html`<p class="card alarm warn">The catalog has no quorum, so recent events may be missing.</p>`}
    ${events.length > 0
      ? html`<${Card}><${Table} rows=${events} text=${eventText} columns=${columns} /><//>`
      : html`<${Empty}>No changes have been recorded yet.<//>`}
    <p class="muted">To search older events, run <code>p2pctl audit</code>.</p>`;
}
