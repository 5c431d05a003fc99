// Prints the time to the first paint, and the CPU time of idle nodes while a page is open. It needs Linux.
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { browser, loaded, newPage, nodes, p2pctl, pull } from './farm.js';

const SECONDS = 30;

// ticks returns the CPU time of each node in hundredths of a second.
const ticks = () => nodes.map(n => readFileSync(`/proc/${n.pid}/stat`, 'utf8').split(' ')).map(fields => Number(fields[13]) + Number(fields[14]));

async function measure(name) {
  const before = ticks();
  await sleep(1000 * SECONDS);
  console.log(`${name}: ${ticks().map((t, i) => ((t - before[i]) / SECONDS).toFixed(2)).join(' ')} % of a core; the first node serves the page`);
}

await pull(nodes, 'shop/api', '2.4');
for (let run = 0; run < 5; run++) {
  const page = await newPage();
  await page.goto('/');
  await loaded(page, 'Overview');
  const paintOf = type => page.evaluate(type => new Promise(resolve => {
    setTimeout(() => new PerformanceObserver(list => resolve(Math.round(list.getEntries().at(-1).startTime))).observe({ type, buffered: true }), 1000);
  }), type);
  console.log(`first paint after ${await paintOf('paint')} ms, with data after ${await paintOf('largest-contentful-paint')} ms`);
  await page.close();
}
await p2pctl('warm', 'shop/api:2.4');
await sleep(20_000); // the swarms of the pull end
await measure('No page');
const page = await newPage();
for (const title of ['Overview', 'Deployment']) {
  await page.goto(`/#${title.toLowerCase()}`);
  await loaded(page, title);
  await measure(title);
}
await browser.close();
