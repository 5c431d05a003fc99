// The page that says what is wrong and what to do.
import { html } from 'htm/preact';
import { ago, clock, count } from './format.js';
import { Reboot } from './maintenance.js';
import { foldWarnings, problemText, runbook, sharedAdvice } from './model.js';
import { Badge, Empty, HostLink, Paged, Table, prose } from './parts.js';
import { hostName, offline, status } from './state.js';

function Alarm({ warning: w }) {
  const member = status.value.members.find(m => m.id === w.member), tone = w.degrades ? 'bad' : 'warn';
  return html`<section class="card alarm ${tone}">
    <div class="row"><span><${Badge} tone=${tone}>${w.degrades ? 'alarm' : 'notice'}<//> on ${member ? html`<${HostLink} id=${member.id} />` : 'the farm'}</span>
      <small>${w.since ? `began ${ago(w.since, status.value.collected_at)} · ${clock(w.since)}` : 'start time unknown'}</small></div>
    <h2>${prose(problemText(w))}</h2>
    <div class="pair">
      <div><h3>What to do</h3><p>${prose(w.advice)}</p><small>For details, see <code>${runbook(status.value)}#${w.kind}</code></small></div>
      ${member && html`<div><h3>If you reboot ${hostName(member.id)}</h3><${Reboot} member=${member} /></div>`}
    </div></section>`;
}

const describe = w => `${w.kind} ${w.name} ${w.text}`;

// Group shows many warnings of one kind as one card, with a row for each. Advice that differs between hosts goes into the rows.
function Group({ warnings }) {
  const [first] = warnings, tone = first.degrades ? 'bad' : 'warn', hosts = new Set(warnings.map(w => w.member)).size;
  const advice = sharedAdvice(warnings);
  return html`<section class="card alarm ${tone}">
    <span><${Badge} tone=${tone}>${first.degrades ? 'alarm' : 'notice'}<//></span>
    <h2>${count(hosts, 'host')}: ${first.kind}</h2>
    <div><h3>What to do</h3><p>${prose(advice ?? 'follow the advice for each host below')}</p><small>For details, see <code>${runbook(status.value)}#${first.kind}</code></small></div>
    <${Table} first=${5} rows=${warnings.map((w, row) => ({ ...w, row }))} text=${w => `${w.row} ${describe(w)}`} columns=${{
      Host: w => html`<${HostLink} id=${w.member} />`, Problem: w => prose(w.text), Began: w => w.since && ago(w.since, status.value.collected_at),
      ...(!advice && { 'What to do': w => prose(w.advice) }),
    }} /></section>`;
}

export function Alarms() {
  const { warnings } = status.value;
  const card = group => (group.length > 1 ? html`<${Group} key=${group[0].kind + group[0].degrades} warnings=${group} />` : html`<${Alarm} warning=${group[0]} />`);
  return html`<h1>Alarms</h1>${!warnings.length && html`<${Empty}>${offline.value ? 'Alarms are unknown while this page is disconnected.' : 'Nothing needs your attention.'}<//>`}
    <${Paged} rows=${foldWarnings(warnings, 5)} text=${group => group.map(describe).join(' ')}>${shown => shown.map(card)}<//>`;
}
