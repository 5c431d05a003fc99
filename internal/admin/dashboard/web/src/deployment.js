// @ts-check
// The page that shows the record of a deployment, or an image that the user has chosen.
import { html } from 'htm/preact';
import { deployments } from './documents.js';
import { Digest, Result, Target, eventText, toneOf } from './events.js';
import { clock, count, duration, sentence, shortName, someOf } from './format.js';
import { ImageBadges } from './imagestate.js';
import { findImage, withoutTag } from './names.js';
import { Card, Empty, Pending, Table } from './parts.js';
import { Progress } from './progress.js';
import { images, link, params, swarms } from './state.js';

/** @import { FarmEvent } from './types.js' */

/** @param {string} name */
function entryOf(name) {
  return findImage(images.value?.images ?? [], name);
}

/**
 * Shows the state and the Pin button of a deployed image, but never those of another tag with the same digest.
 * @param {{ name: string }} props
 */
function TagState({ name }) {
  const entry = entryOf(name);
  return entry?.name === name ? html`<${ImageBadges} image=${entry} />` : null;
}

/** @param {{ isLatest: boolean }} props */
function Links({ isLatest }) {
  const choices = images.value?.images;
  return html`
    <div class="row">
      ${!isLatest && html`<a href="#deployment">Show the latest deployment</a>`}
      ${choices && html`<a href="#images">Choose from ${count(choices.length, 'image')}</a>`}
    </div>`;
}

/** @param {{ name: string }} props */
function ChosenImage({ name }) {
  const entry = entryOf(name);
  const [reports] = swarms.value.values();
  return html`
    <div class="row">
      <div class="row">
        <h1>${shortName(entry?.name ?? name)}</h1>
        <${Digest} name=${name} />
        ${entry && html`<${ImageBadges} image=${entry} />`}
      </div>
      <${Links} isLatest=${false} />
    </div>
    <${Progress} reports=${images.value && reports} entry=${entry} />`;
}

/**
 * Returns the command and options of a deployment, such as "warm --pin".
 * @param {FarmEvent} event
 */
function commandOf({ action, hosts, deployment = {} }) {
  const { pin, engine, platforms } = deployment;
  return [
    action,
    pin && action !== 'rollback' && '--pin',
    engine && '--engine',
    hosts && `--hosts ${someOf(hosts.split(','), 5)}`,
    platforms && `--platform ${platforms.join()}`,
  ].filter(Boolean).join(' ');
}

/** @param {FarmEvent} event */
function durationOf({ time, end }) {
  return end && duration((Date.parse(end) - Date.parse(time)) / 1000);
}

/** @param {{ event: FarmEvent }} props */
function Summary({ event }) {
  const facts = [
    `started ${clock(event.time)}${event.by ? ` by ${event.by}` : ''}`,
    event.deployment?.switched && 'tags switched',
    event.end && `took ${durationOf(event)}`,
    `ID ${event.id}`,
  ];
  return html`
    <section class="card alarm result ${toneOf(event)}">
      <div class="row">
        <div class="tags"><${Result} event=${event} /><code>${commandOf(event)}</code></div>
        <small>${facts.filter(Boolean).join(' · ')}</small>
      </div>
      ${event.reason && html`<p>${sentence(event.reason)}</p>`}
    </section>`;
}

/** @type {Record<string, (name: string) => unknown>} */
const imageColumns = {
  Image: name => (entryOf(name) ? html`<a href=${link('deployment', { image: name })}>${shortName(name)}</a>`
    : shortName(name)),
  Digest: name => html`<${Digest} name=${name} />`,
  'Hosts that have it': name => {
    const swarm = swarms.value.get(withoutTag(name))?.at(-1);
    return swarm?.hosts && `${swarm.ready} of ${swarm.counted}`;
  },
  State: name => html`<${TagState} name=${name} />`,
};

/** @param {{ event: FarmEvent, isLatest: boolean, hiddenNewer: number }} props */
function Selected({ event, isLatest, hiddenNewer }) {
  const names = event.images ?? [];
  const isSingle = names.length === 1;
  const failure = toneOf(event) === 'bad' && event.deployment;
  return html`
    <div class="row">
      <div class="row image">
        <h1>${someOf(names.map(shortName), 3)}</h1>
        ${isSingle && html`<${Digest} name=${names[0]} /><${TagState} name=${names[0]} />`}
      </div>
      <${Links} isLatest=${isLatest} />
    </div>
    ${hiddenNewer > 0 && html`
      <p class="card alarm warn">
        ${count(hiddenNewer, 'newer deployment')} ${hiddenNewer === 1 ? 'is' : 'are'} hidden until you unlock this page.
      </p>`}
    <${Summary} event=${event} />
    ${!isSingle && html`<${Card} title="Images"><${Table} rows=${names} text=${String} columns=${imageColumns} /><//>`}
    ${[...swarms.value].map(([image, reports]) => html`
      ${!isSingle && html`<h2>${names.filter(name => withoutTag(name) === image).map(shortName).join(', ')}</h2>`}
      <${Progress} key=${image} reports=${reports} entry=${entryOf(image)} failure=${failure} />`)}`;
}

/** @type {Record<string, (event: FarmEvent) => unknown>} */
const recentColumns = {
  Started: event => html`<a href=${link('deployment', { id: event.id })}>${clock(event.time)}</a>`,
  Images: event => html`<${Target} event=${event} />`,
  Command: event => html`<code>${commandOf(event)}</code>`,
  Result: event => html`<${Result} event=${event} />`,
  Took: durationOf,
};

/** @param {number} hidden the number of deployments that require the admin token */
function whyNoneIsSelected(hidden) {
  const unlock = hidden > 0 ? `Unlock to see ${count(hidden, 'hidden deployment')}.` : '';
  if (params.value.id) {
    return html`This deployment is not in the list. ${unlock} For older deployments, run <code>p2pctl audit</code>.`;
  }
  return unlock || html`No deployments yet. Run <code>p2pctl warm</code>, or <a href="#images">choose an image</a>.`;
}

export function Deployment() {
  if (params.value.image) {
    return html`<${ChosenImage} name=${params.value.image} />`;
  }
  if (!deployments.value?.recent) {
    return html`<h1>Deployment</h1><${Pending} of=${deployments.value} />`;
  }

  const { recent, selected, hidden, hidden_newer: hiddenNewer } = deployments.value;
  return html`
    ${selected
      ? html`<${Selected} event=${selected} isLatest=${selected.id === recent[0].id} hiddenNewer=${hiddenNewer} />`
      : html`<h1>Deployment</h1><${Empty}>${whyNoneIsSelected(hidden)}<//>`}
    ${recent.length > 0 && html`
      <${Card} title="Recent deployments">
        <${Table} first=${10} rows=${recent} text=${eventText} columns=${recentColumns} />
      <//>`}`;
}
