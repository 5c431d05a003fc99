// @ts-check
// Shows which deployment the Deployment page has selected, and how reliable its figures are.
import { html } from 'htm/preact';
import { useEffect } from 'preact/hooks';
import { count, shortDigest, shortName, someOf } from './format.js';
import { ImageBadges } from './imagestate.js';
import { withoutTag } from './names.js';
import { hostName, link, params } from './state.js';

/** @import { Image, Listing } from './types.js' */

/**
 * Writes the deployment into the URL, so that a reload or a copied link shows the same one. This does not count as
 * the user's choice, because replaceState causes no hashchange event: an open page keeps following new deployments.
 * @param {string} name
 */
function useNameInURL(name) {
  useEffect(() => {
    const hash = link('deployment', { image: name });
    if (!params.value.image && location.hash.startsWith('#deployment') && location.hash !== hash) {
      history.replaceState(null, '', hash);
    }
  });
}

/** @param {{ name: string, image?: Image, list?: Listing }} props */
export function DeploymentHeading({ name, image, list }) {
  useNameInURL(name);
  const isLatest = !list?.latest || list.latest === withoutTag(name);
  return html`
    <div class="row">
      <div class="row">
        <h1>${shortName(image?.name ?? name)}</h1>
        ${name.includes('@') && html`<code class="muted">${shortDigest(name)}</code>`}
        ${image && html`<${ImageBadges} image=${image} />`}
      </div>
      <div class="row">
        ${!isLatest && html`<a href="#deployment">Show the latest deployment</a>`}
        ${list?.images && html`<a href="#images">Choose from ${count(list.images.length, 'image')}</a>`}
      </div>
    </div>`;
}

/** @param {{ ids?: string[] }} props the hosts whose transfers are missing from the figures */
export function IncompleteFigures({ ids }) {
  if (!ids) {
    return null;
  }
  const hosts = someOf(ids.map(hostName).sort(), 3);
  return html`
    <p class="muted">
      The transfer figures are incomplete, because there are no transfer records from ${hosts} for some layers.
      ${' '}A node keeps these records only for recent downloads, and loses them when it restarts.
    </p>`;
}
