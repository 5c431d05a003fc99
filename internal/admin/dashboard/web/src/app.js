// The frame around all pages.
import { html, render } from 'htm/preact';
import { useLayoutEffect } from 'preact/hooks';
import { Alarms } from './alarms.js';
import { Notices } from './changes.js';
import { Deployment } from './deployment.js';
import { Events } from './events.js';
import { clock } from './format.js';
import { Catalog, Hosts, Images } from './lists.js';
import { Overview } from './overview.js';
import { Badge, Pending } from './parts.js';
import { Pulls } from './pulls.js';
import { hostName, offline, page, status } from './state.js';
import { Unlock } from './unlock.js';

const pages = Object.entries({ Overview, Deployment, Alarms, Hosts, Images, Pulls, Catalog, Events });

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
      <${Notices} />
    </main>`;
}

render(html`<${App} />`, document.body);
