// The page that says what is wrong and what to do.
import { html } from 'htm/preact';
import { ago, clock } from './format.js';
import { rebootRisks } from './model.js';
import { Badge, Empty, HostLink, Paged, prose } from './parts.js';
import { hostName, status, useDocument } from './state.js';

// Reboot says what a reboot of a member would break.
export function Reboot({ member, catalog }) {
  if (!catalog?.voters) return html`<p class="muted">The state of the catalog is not known yet.</p>`;
  const risks = rebootRisks(member, status.value, catalog);
  if (risks.length) return risks.map(text => html`<p class="cause bad">${text}</p>`);
  return html`<p>${member.node ? 'Nothing breaks for other hosts. They keep pulling and pushing.' : 'It does not answer now. If it is down, a reboot breaks nothing more.'}</p>`;
}

function Alarm({ warning: w, catalog }) {
  const member = status.value.members.find(m => m.id === w.member), tone = w.degrades ? 'bad' : 'warn';
  return html`<section class="card alarm ${tone}">
    <div class="row"><span><${Badge} tone=${tone}>${w.degrades ? 'alarm' : 'notice'}<//> on ${member ? html`<${HostLink} id=${member.id} />` : 'the farm'}</span>
      <small>${w.since ? `began ${ago(w.since, status.value.asked_at)} · ${clock(w.since)}` : 'beginning unknown'}</small></div>
    <h2>${prose(w.text)}</h2>
    <div class="pair">
      <div><h3>What to do</h3><p>${prose(w.advice)}</p><small>More in <code>/usr/share/doc/pullonce/runbook.md#${w.kind}</code></small></div>
      ${member && html`<div><h3>If you reboot ${hostName(member.id)}</h3><${Reboot} member=${member} catalog=${catalog} /></div>`}
    </div></section>`;
}

export function Alarms() {
  const { warnings } = status.value, catalog = useDocument('catalog');
  return html`<h1>Alarms</h1>${!warnings.length && html`<${Empty}>Nothing needs your attention.<//>`}
    <${Paged} rows=${warnings} text=${w => `${w.kind} ${w.name} ${w.text}`}>${shown => shown.map(w => html`<${Alarm} warning=${w} catalog=${catalog} />`)}<//>`;
}
