// @ts-check
// Drains a host, and shows whether it is safe to reboot.
import { html } from 'htm/preact';
import { Change, sleep } from './changes.js';
import { prose } from './parts.js';
import { hostName, offline, request, status, useDocument } from './state.js';

/** @import { Drain, Member } from './types.js' */

const POLL_INTERVAL_MS = 500;
const RESPONSE_TIMEOUT_MS = 30_000;

/** @param {string} id */
function drainPath(id) {
  return `nodes/drain?${new URLSearchParams({ id })}`;
}

/**
 * Reports the progress of a drain until it ends, and returns its result.
 * @param {string} id
 * @param {Drain} drain
 * @param {(progress: string) => boolean} report
 */
async function followDrain(id, drain, report) {
  let lastResponse = performance.now();
  while (drain.waiting && report(`draining, ${drain.summary}`)) {
    await sleep(POLL_INTERVAL_MS);
    try {
      const response = await request(drainPath(id), { signal: AbortSignal.timeout(RESPONSE_TIMEOUT_MS) }, '');
      drain = await response.json();
      lastResponse = performance.now();
    } catch (error) {
      if (performance.now() - lastResponse > RESPONSE_TIMEOUT_MS) {
        return `the result is unknown: ${/** @type {Error} */ (error).message}`;
      }
    }
  }

  if (drain.failed) {
    return `failed: ${drain.summary}`;
  }
  // A notice never changes, so only DrainStatus reports whether the host can be shut down.
  return drain.drained ? 'done' : 'cancelled';
}

/** @param {{ member: Member }} props */
export function DrainButton({ member }) {
  const { id, node } = member;
  if (!node) {
    return null;
  }

  const common = { what: hostName(id), onAgent: id === status.value?.self };
  if (node.drain) {
    return Change({ ...common, verb: 'Resume', path: `${drainPath(id)}&cancel=true` });
  }
  return Change({
    ...common,
    verb: 'Drain',
    path: drainPath(id),
    outcome: (drain, report) => followDrain(id, drain, report),
  });
}

/**
 * Shows the progress or the result of a host's last drain, no matter who started it.
 * @param {{ member: Member }} props
 */
export function DrainStatus({ member }) {
  /** @type {Drain | undefined} */
  const last = useDocument(drainPath(member.id)); // the farm's status does not include failed drains
  const drain = member.node?.drain;
  const summary = status.value?.drains?.[member.id];
  if (drain && offline.value) {
    return html`<p class="card muted">The state of the drain is unknown while this page is disconnected.</p>`;
  }
  if (drain?.drained && member.reboot_risks) {
    return html`<p class="card alarm warn">This host is out of service, but it is not safe to reboot it now.</p>`;
  }
  if (drain?.drained) {
    return html`<p class="card alarm good">${prose(summary)}</p>`;
  }
  if (drain) {
    return html`<p class="card alarm warn">Draining, ${summary}</p>`;
  }
  return last?.failed ? html`<p class="card alarm bad">The last drain failed: ${last.summary}</p>` : null;
}

/** @param {{ member: Member }} props */
export function Reboot({ member }) {
  if (offline.value) {
    return html`<p class="muted">The effect is unknown while this page is disconnected.</p>`;
  }
  if (member.reboot_risks) {
    return member.reboot_risks.map(risk => html`<p class="cause bad">${risk}</p>`);
  }
  if (!member.node) {
    return html`<p>This host is not responding. If it is already down, rebooting it causes no further disruption.</p>`;
  }
  return html`<p>It is safe to reboot this host.</p>`;
}
