// @ts-check
// Locks and unlocks the page.
import { html } from 'htm/preact';
import { useRef, useState } from 'preact/hooks';
import { notices } from './changes.js';
import { sentence } from './format.js';
import { request, token } from './state.js';

/**
 * Returns why the node does not accept an admin token, or an empty string if it does.
 * @param {string} secret
 */
async function checkToken(secret) {
  if (!/^[!-~]+$/.test(secret)) {
    return 'Wrong admin token: a token contains only visible ASCII characters, and no spaces';
  }
  try {
    await request('events', {}, secret);
    return '';
  } catch (error) {
    return sentence(/** @type {Error} */ (error).message);
  }
}

function lock() {
  token.value = '';
  notices.value = [];
}

/** Prompts for the admin token, and keeps it when the node accepts it. */
export function Unlock() {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  const [error, setError] = useState('');

  /** @param {SubmitEvent} event */
  const submit = async event => {
    event.preventDefault();
    const secret = form.current?.token.value.trim();
    form.current?.reset();

    const problem = await checkToken(secret);
    if (!dialog.current?.open) { // the user has cancelled in the meantime
      return;
    }
    setError(problem);
    if (!problem) {
      token.value = secret;
      dialog.current.close();
    }
  };
  const clear = () => {
    form.current?.reset();
    setError('');
  };

  return html`
    <button onClick=${token.value ? lock : () => dialog.current?.showModal()}>
      ${token.value ? 'Lock' : 'Unlock'}
    </button>
    <dialog ref=${dialog} aria-label="Unlock" onClose=${clear}>
      <form ref=${form} class="card" onSubmit=${submit}>
        <h2>Unlock administrative actions and private image names</h2>
        <p class="muted">
          Enter the token from the file specified by <code>admin.token_file</code> on this host.
          ${' '}Changes are recorded in the audit log.
        </p>
        <input name="token" type="password" aria-label="Admin token" placeholder="Admin token" autocomplete="off"
          required />
        <p role="alert" class="cause bad">${error}</p>
        <div class="tags">
          <button>Use token</button>
          <button type="button" onClick=${() => dialog.current?.close()}>Cancel</button>
        </div>
      </form>
    </dialog>`;
}
