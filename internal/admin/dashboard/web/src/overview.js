// The overview page shows what the farm saves.
import { html } from 'htm/preact';
import { useEffect, useRef } from 'preact/hooks';
import uPlot from 'uplot';
import { bytes, clock, count, percent, rate } from './format.js';
import { served } from './model.js';
import { Bar, Card, Legend, Stat, prose } from './parts.js';
import { offline, rates, status } from './state.js';

function Chart() {
  const box = useRef();
  useEffect(() => {
    const colour = (name, alpha = '') => () => getComputedStyle(document.body).getPropertyValue(`--${name}`).trim() + alpha;
    const axis = { stroke: colour('muted'), font: '12px Inter, system-ui, sans-serif', ticks: { show: false }, grid: { stroke: colour('line'), width: 1 } };
    const plot = new uPlot({
      width: 0, height: 240, legend: { show: false }, cursor: { show: false }, scales: { y: { range: (_, min, max) => [0, Math.max(2 ** 20, 1.1 * max)] } },
      series: [{}, ...['peer', 'upstream'].map(name => ({ stroke: colour(name), fill: colour(name, '26'), width: 2, points: { show: false } }))],
      axes: [
        { ...axis, grid: { show: false }, space: 110, size: 30, incrs: [1, 5, 15, 60, 300, 900, 3600, 21600], values: (_, ticks) => ticks.map(t => new Date(1000 * t).toLocaleTimeString()) },
        { ...axis, size: 80, space: 50, incrs: Array.from({ length: 30 }, (_, i) => 2 ** (i + 16)), values: (_, ticks) => ticks.map(rate) },
      ],
    }, [[], [], []], box.current);
    const resizing = new ResizeObserver(([e]) => plot.setSize({ width: e.contentRect.width, height: 240 }));
    resizing.observe(box.current);
    const stop = rates.subscribe(rows => rows.length > 1 && plot.setData([0, 1, 2].map(i => rows.map(r => r[i]))));
    const scheme = matchMedia('(prefers-color-scheme: dark)');
    scheme.onchange = () => rates.peek().length > 1 && plot.redraw();
    return () => { stop(); scheme.onchange = null; resizing.disconnect(); plot.destroy(); };
  }, []);
  return html`<div ref=${box} class="chart" role="img" aria-label="Internet bandwidth usage over time" />`;
}

const Amount = ({ label, tone, value, total }) => html`<div class="amount">
  <div class="row"><span>${label}</span><b>${bytes(value)}</b></div><${Bar} parts=${{ [tone]: value }} total=${total} /></div>`;

const scope = 'Only pulls through Pullonce are counted.';

export function Overview() {
  const s = status.value, { total, since } = s.savings, [, pulled, fetched] = rates.value.at(-1) ?? [];
  const [quota] = s.members.map(m => m.node?.upstream.upstreams?.['docker.io']).filter(u => u?.rate_limit > 0 && u.rate_remaining >= 0)
    .sort((a, b) => a.rate_remaining - b.rate_remaining);
  const most = Math.max(total.served_bytes, total.upstream_bytes), toEngines = served(s.totals);
  const pullers = s.members.filter(m => m.node?.savings.total.served_bytes > 0).length;
  return html`
    <div><h1 class="health ${offline.value ? 'wait' : s.degraded ? 'bad' : 'good'}">${offline.value ? "The farm's health is unknown." : prose(s.verdict)}</h1>
      <p class="muted">${!offline.value && `${s.totals.answered} of ${count(s.totals.members, 'host')} responding · `}${bytes(s.totals.bytes)} cached
        ${s.warnings.length > 0 && html` · <a href="#alarms">${s.problems}</a>`}</p></div>
    ${s.coverage && html`<${Card} title="Which pulls use the farm"><div>${s.coverage.map(line => html`<p>${line}</p>`)}</div><//>`}
    <div class="stats">
      <${Stat} label="Total traffic saved" value=${bytes(s.saved_total)} note=${since && `since ${clock(since)}`} />
      <${Stat} label="Traffic saved today" value=${bytes(s.saved_today)} note="since 00:00 UTC" />
      <${Stat} label="Served from within the farm" value=${toEngines ? percent((toEngines - s.totals.served.upstream.bytes) / toEngines) : '–'} note="of the data served since the nodes started" />
      <${Stat} label="Docker Hub quota" value=${quota?.rate_remaining ?? '–'} note=${quota ? `of ${quota.rate_limit} pulls left` : 'no limit reported'} />
    </div>
    <div class="pair">
      <${Card} title="Internet traffic" aside=${since && html`<small>since ${clock(since)}</small>`}>
        <${Amount} label="Without Pullonce" tone="peer" value=${total.served_bytes} total=${most} />
        <${Amount} label="With Pullonce" tone="upstream" value=${total.upstream_bytes} total=${most} />
        <p class="muted">${scope}</p>
        ${!most && html`<p class="muted">No images have been pulled yet. Run <code>p2pctl setup docker</code>, then pull an image.</p>`}
        ${most > 0 && !s.saved_total && html`<p class="muted">${pullers < 2 ? 'Savings begin when a second host pulls the same image.' : 'So far, the farm has downloaded at least as much as the engines have pulled.'}</p>`}
      <//>
      <${Card} title="Data served to engines, by source" aside=${html`<small>since the nodes started</small>`}>
        ${Object.entries({ disk: 'Local cache, including prefetched layers', peer: 'Other hosts', upstream: 'Upstream, downloaded on demand' }).map(([source, label]) => html`
          <${Amount} label=${label} tone=${source} value=${s.totals.served[source].bytes} total=${toEngines} />`)}
        <p class="muted">${scope} Total internet traffic can exceed the upstream amount shown here, because hosts also prefetch layers and download them for other hosts.</p>
      <//>
    </div>
    <${Card} title="Internet bandwidth usage" aside=${html`<${Legend} items=${{ peer: `without Pullonce: ${rate(pulled)}`, upstream: `with Pullonce: ${rate(fetched)}` }} />`}>
      <${Chart} /><p class="muted">${scope}</p><//>`;
}
