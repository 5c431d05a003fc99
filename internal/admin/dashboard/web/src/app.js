// The frame around all pages.
import { html, render } from 'htm/preact';
import { useLayoutEffect, useRef, useState } from 'preact/hooks';
import { Alarms } from './alarms.js';
import { Deployment } from './deployment.js';
import { clock, sentence } from './format.js';
import { Catalog, Hosts, Images } from './lists.js';
import { Overview } from './overview.js';
import { Badge, Pending, notice } from './parts.js';
import { Pulls } from './pulls.js';
import { hostName, offline, page, request, status, token } from './state.js';

const pages = Object.entries({ Overview, Deployment, Alarms, Hosts, Images, Pulls, Catalog });

// Unlock prompts for the admin token, and keeps it when the node accepts it.
function Unlock() {
  const dialog = useRef(), [error, setError] = useState('');
  const submit = async event => {
    event.preventDefault();
    const secret = event.target.token.value.trim();
    event.target.reset();
    try {
      await (await request('events', {}, secret)).body.cancel();
      token.value = secret;
      dialog.current.close();
    } catch (e) {
      setError(sentence(e.message));
    }
  };
  return html`
    <button onClick=${() => (token.value ? (token.value = notice.value = '') : dialog.current.showModal())}>${token.value ? 'Lock' : 'Unlock'}</button>
    <dialog ref=${dialog} aria-label="Unlock" onClose=${() => setError('')}><form class="card" onSubmit=${submit}>
      <h2>Unlock administrative actions and private image names</h2>
      <p class="muted">Enter the token from the file specified by <code>admin.token_file</code> on this host. Changes are recorded in the audit log.</p>
      <input name="token" type="password" aria-label="Admin token" placeholder="Admin token" autocomplete="off" required />
      <p role="alert" class="cause bad">${error}</p>
      <div class="tags"><button>Use token</button><button type="button" onClick=${() => dialog.current.close()}>Cancel</button></div>
    </form></dialog>`;
}

function App() {
  const [title, Page] = pages.find(([name]) => name.toLowerCase() === page.value) ?? pages[0], s = status.value;
  useLayoutEffect(() => { document.title = `${title} · Pullonce`; scrollTo(0, 0); }, [title]);
  return html`
    <header><b class="brand"><img src="icon.svg" alt="" />Pullonce</b>
      <nav>${pages.map(([name]) => html`<a href="#${name.toLowerCase()}" aria-current=${name === title && 'page'}>${name}
        ${name === 'Alarms' && s?.warnings.length > 0 && html` <${Badge} tone=${s.degraded ? 'bad' : 'warn'}>${s.warnings.length}<//>`}</a>`)}</nav>
      <small class="health ${offline.value ? 'bad' : 'good'}">${s && hostName(s.self)}</small><${Unlock} /></header>
    <main>
      ${offline.value && html`<p role="alert" class="card alarm bad">No connection to this node: ${offline.value}. ${s && `Showing data from ${clock(s.collected_at)}.`} You can also open the dashboard on another host.</p>`}
      ${s ? html`<${Page} />` : html`<${Pending} />`}
      <div role="status" class="notice">${notice.value && html`<p class="card row">${notice.value}<button onClick=${() => { notice.value = ''; }}>Close</button></p>`}</div>
    </main>`;
}

render(html`<${App} />`, document.body);
