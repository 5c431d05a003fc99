// @ts-check
// Shows the pins, blocks and keep rules of images, and changes pins.
import { html } from 'htm/preact';
import { Change, done, sleep } from './changes.js';
import { clock, shortDigest, shortName, tagOf } from './format.js';
import { Badge, Card, Table } from './parts.js';
import { images } from './state.js';

/** @import { Block, Image, ImageState, KeepRule, Listing } from './types.js' */

const LIST_TIMEOUT_MS = 10_000;
const POLL_INTERVAL_MS = 50;

/**
 * Returns the texts and colours of an image's badges.
 * @param {Image} image
 * @param {boolean} [withKind]
 */
function badgesOf({ kind, state }, withKind) {
  if (state.blocked) {
    return [{ text: state.text, tone: 'bad' }];
  }

  const badges = [];
  if (withKind && !state.text?.startsWith(kind)) {
    badges.push({ text: kind, tone: '' });
  }
  if (state.text) {
    badges.push({ text: state.text, tone: state.pinned ? 'peer' : 'warn' });
  }
  if (state.pinned_elsewhere) {
    badges.push({ text: 'tag pinned to another digest', tone: 'warn' });
  }
  return badges;
}

/**
 * Returns the text that the filter searches for an image. Its first word is the image's name.
 * @param {Image} image
 */
export function searchText(image) {
  return `${image.name} ${image.kind} ${image.state.text ?? ''}`;
}

/**
 * Waits until the list of images shows a new pin state, so that "done" does not appear next to the old state.
 * @param {string} name
 * @param {boolean} pinned
 */
async function awaitListed(name, pinned) {
  /** @param {Image} image */
  const isOutdated = image => image.name === name && Boolean(image.state.pinned) !== pinned;
  const deadline = performance.now() + LIST_TIMEOUT_MS;
  while (images.value?.images?.some(isOutdated) && performance.now() < deadline) {
    await sleep(POLL_INTERVAL_MS);
  }
}

/** @param {{ image: Image }} props */
function PinButton({ image }) {
  const { name, state } = image;
  const tag = tagOf(name);
  const hasTag = /:[^/]+$/.test(tag);
  if (!hasTag || state.blocked || state.held) { // changing a held pin would make the deployment fail
    return null;
  }

  return Change({
    verb: state.pinned ? 'Unpin' : 'Pin',
    what: tag,
    path: state.pinned ? 'images/unpin' : 'images/pin',
    body: { images: [state.pinned ? tag : name] },
    outcome: response => awaitListed(name, !state.pinned).then(() => done(response)),
  });
}

/** @param {{ image: Image, withKind?: boolean }} props */
export function ImageBadges({ image, withKind }) {
  return html`
    <div class="tags">
      ${badgesOf(image, withKind).map(({ text, tone }) => html`<${Badge} tone=${tone}>${text}<//>`)}
      <${PinButton} image=${image} />
    </div>`;
}

/** @param {{ state: ImageState }} props */
export function BlockedNotice({ state }) {
  const reason = state.block_reason && ` Reason: ${state.block_reason}`;
  return html`<p class="card alarm bad">This image is blocked, so no host can pull it through the farm.${reason}</p>`;
}

/** @type {Record<string, (rule: KeepRule) => unknown>} */
const keepColumns = {
  Image: rule => shortName(rule.name),
  Digest: rule => (rule.digest ? html`<code>${shortDigest(rule.digest)}</code>` : 'not yet'),
  Hosts: rule => rule.hosts,
  Problem: rule => rule.error,
};

/** @type {Record<string, (block: Block) => unknown>} */
const blockColumns = {
  Digest: block => html`<code>${shortDigest(block.digest)}</code>`,
  'Blocked as': block => block.name && shortName(block.name),
  Since: block => clock(block.since),
  Reason: block => block.reason,
};

/**
 * Lists the keep rules and blocks, which may concern images that no host has. Only an unlocked page receives them.
 * @param {{ list?: Listing }} props
 */
export function Rules({ list }) {
  /** @param {KeepRule} rule */
  const ruleText = rule => rule.name;
  /** @param {Block} block */
  const blockText = block => `${block.digest} ${block.name ?? ''} ${block.reason}`;
  return html`
    ${list?.keep_rules && html`
      <${Card} title="Keep rules"><${Table} rows=${list.keep_rules} text=${ruleText} columns=${keepColumns} /><//>`}
    ${list?.blocks && html`
      <${Card} title="Blocks"><${Table} rows=${list.blocks} text=${blockText} columns=${blockColumns} /><//>`}`;
}
