// @ts-check
// Sends the operator's changes to the node, and reports their progress and results.
import { signal } from '@preact/signals';
import { html } from 'htm/preact';
import { useLayoutEffect, useRef } from 'preact/hooks';
import { someOf } from './format.js';
import { nodeTime } from './socket.js';
import { hostName, offline, request, status, token } from './state.js';

const START_WITHIN_MS = 10_000; // the node rejects a change that arrives later
const RESPONSE_TIMEOUT_MS = 30_000;

/**
 * @typedef {object} Notice
 * @property {string} subject the host or tag that was changed
 * @property {string} text
 * @property {boolean} [isFinal]
 */

/**
 * A function that receives the node's response, and returns the result to show once the change has taken effect.
 * Its second argument shows progress, and returns false if nobody is interested any more.
 * @typedef {(response: any, report: (progress: string) => boolean) => Promise<string>} Outcome
 */

/**
 * @typedef {object} ChangeProps
 * @property {string} verb
 * @property {string} what
 * @property {string} path
 * @property {object} [body]
 * @property {Outcome} [outcome]
 * @property {boolean} [onAgent] whether an agent can make the change too
 */

export const notices = signal(/** @type {Notice[]} */ ([]));

/** @param {number} milliseconds */
export function sleep(milliseconds) {
  return new Promise(resolve => setTimeout(resolve, milliseconds));
}

function isOnServer() {
  return status.value?.members.some(member => member.server && member.id === status.value?.self);
}

/**
 * Returns the result of a change that is complete when the node responds.
 * @param {{ failed?: { id: string }[] }} response
 */
export async function done({ failed }) {
  return failed ? `done, except on ${someOf(failed.map(host => hostName(host.id)), 10)}` : 'done';
}

/** @param {ChangeProps} change */
async function send({ path, body }) {
  const response = await request(path, {
    method: 'POST',
    body: body && JSON.stringify(body),
    headers: { 'Pullonce-Deadline': new Date(nodeTime() + START_WITHIN_MS).toISOString() },
    signal: AbortSignal.timeout(RESPONSE_TIMEOUT_MS),
  });
  return response.json();
}

/** @param {Error & { status?: number }} error */
function describeFailure(error) {
  if (error.status) {
    return `failed: ${error.message}`;
  }
  return 'no response. The change will not start later, but check whether the node has already made it.';
}

/**
 * Makes a change, and keeps its notice up to date until a newer change of the same subject replaces it.
 * @param {ChangeProps} change
 */
async function run(change) {
  const { verb, what, outcome = done } = change;
  /** @type {Notice} */
  const notice = { subject: what, text: `${verb} ${what}…` };
  notices.value = [...notices.value.filter(other => !other.isFinal && other.subject !== what), notice];

  /** @param {string} text */
  const report = text => {
    notice.text = `${verb} ${what}: ${text}`;
    notices.value = [...notices.value];
    return notices.value.includes(notice);
  };
  const result = await send(change).then(response => outcome(response, report), describeFailure);
  notice.isFinal = true;
  report(result);
}

/**
 * A button that makes a change after a confirmation. It appears only if this page can make the change.
 * @param {ChangeProps} change
 */
export function Change(change) {
  const { verb, what, onAgent } = change;
  const isAllowed = token.value && (onAgent || isOnServer());
  if (!isAllowed || offline.value) {
    return null;
  }

  const onClick = () => {
    if (confirm(`${verb} ${what}?`)) {
      run(change);
    }
  };
  return html`<button aria-label="${verb} ${what}" onClick=${onClick}>${verb}</button>`;
}

/**
 * Tells an operator why an agent's page has no button for an action.
 * @param {{ action: string }} props
 */
export function ServerOnly({ action }) {
  if (!token.value || isOnServer()) {
    return null;
  }
  return html`<p class="muted">This host is an agent. To ${action}, open the dashboard on a server.</p>`;
}

/**
 * Keeps the focused control above the notices, which stick to the bottom of the window.
 * @param {HTMLElement} box
 */
function uncoverFocus(box) {
  const { top, height } = box.getBoundingClientRect();
  document.documentElement.style.scrollPaddingBottom = `${height}px`;

  const focused = document.activeElement;
  if (!focused?.matches('a, button, input, select') || box.contains(focused)) {
    return;
  }
  const control = focused.getBoundingClientRect();
  if (control.bottom > top && control.top < innerHeight) {
    focused.scrollIntoView({ block: 'nearest' });
  }
}

export function Notices() {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => {
    if (box.current) {
      uncoverFocus(box.current);
    }
  });

  /** @param {Notice} notice */
  const close = notice => {
    notices.value = notices.value.filter(other => other !== notice);
  };
  return html`
    <div ref=${box} role="status" class="notice">
      ${notices.value.map(notice => html`
        <p key=${notice.subject} class="card row">
          ${notice.text}<button onClick=${() => close(notice)}>Close</button>
        </p>`)}
    </div>`;
}
