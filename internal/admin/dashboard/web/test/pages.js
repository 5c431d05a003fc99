// Uses every page with the keyboard alone, against a running farm. Each step waits for a state that lasts.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import axe from 'axe-core';
import { browser, eventually, get, inEachLook, loaded, newPage, nodes, p2pctl, pretendLargeFarm, pull, setRate, tokenService } from './farm.js';

const page = await newPage(), problems = [];
page.on('pageerror', e => problems.push(e.stack));
page.on('console', m => /Content.Security.Policy|attribute/.test(m.text()) && problems.push(m.text()));
page.on('request', r => r.url().startsWith(nodes[0].admin) || problems.push(`request to ${r.url()}`));
page.on('dialog', d => d.accept());

const see = text => page.getByText(text).first().waitFor();
const seeCount = (selector, n) => eventually(async () => assert.equal(await page.locator(selector).count(), n, selector));

// activate presses Tab until an element has the focus, and then Enter.
async function activate(role, name) {
  const target = page.getByRole(role, { name }).first();
  for (let presses = 0; !(await target.evaluate(e => e === document.activeElement)); presses++) {
    assert(presses < 300, `Tab does not reach ${name}`);
    await page.keyboard.press('Tab');
  }
  await page.keyboard.press('Enter');
}

const open = title => activate('link', new RegExp(`^${title}`)).then(() => loaded(page, title));
const chooseImage = () => open('Images').then(() => activate('link', 'shop/api:2.4'));
const type = text => page.keyboard.insertText(text).then(() => page.keyboard.press('Enter'));

// check wants no serious finding of axe-core, and no horizontal scrolling. An event can change the page during a run, so it repeats failed runs.
const check = name => inEachLook(page, look => eventually(async () => {
  const { violations } = await page.evaluate(() => window.axe.run({ preload: false, resultTypes: ['violations'] }));
  assert.deepEqual(violations.filter(v => ['serious', 'critical'].includes(v.impact)).map(v => `${name} ${look}: ${v.id}: ${v.nodes[0].html}`), []);
  assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} ${look} is too wide`);
  assert.doesNotMatch(await page.locator('main').innerText(), /\bNaN\b|undefined|Infinity/);
  console.log(`ok ${name} ${look}`);
}), [[390, 'dark'], [1440, 'light']]);

// change presses the button for a change. It repeats that after a failure: a busy farm can lose its leader for a moment.
const change = (verb, opposite, what) => eventually(async () => {
  if (await page.getByRole('button', { name: `${opposite} ${what}`, exact: true }).count()) return;
  await activate('button', new RegExp(`^${verb} ${what}`));
  assert.match(await page.getByRole('status').getByText(new RegExp(`^${verb} .*: (done|failed)`)).innerText(), /: done/);
}).then(() => page.getByRole('button', { name: `${opposite} ${what}`, exact: true }).waitFor());

async function everyPageWorksDuringAPull() {
  const policy = (await page.goto('/')).headers()['content-security-policy'];
  assert.match(policy, /script-src 'self';/);
  assert.doesNotMatch(policy, /unsafe/);
  await page.evaluate(axe.source);
  await open('Deployment');
  await see('No deployments yet');
  await setRate(150e3); // the image needs 160 s
  const pulling = eventually(() => pull(nodes, 'shop/api', '2.4')); // nodes abort responses while the link is so slow
  await chooseImage();
  await page.locator('.hosts .receiving').first().waitFor();
  await check('download');
  for (const title of ['Alarms', 'Hosts', 'Images', 'Pulls', 'Catalog', 'Overview']) await open(title).then(() => check(title));
  await setRate(0);
  await pulling;
  await chooseImage();
  await seeCount('.hosts .ready', nodes.length);
  for (const source of ['upstream', 'peer']) await page.locator(`.edge.${source}`).first().waitFor({ state: 'attached' });
  const report = { engine: 'docker', running: { [`docker.io/shop/api@sha256:${'ab'.repeat(32)}`]: 1 } };
  await eventually(async () => { // a report of p2pengine counts only for some seconds
    await fetch(`${nodes[0].admin}/v1/engine`, { method: 'POST', headers: { Authorization: `Bearer ${nodes[0].token}` }, body: JSON.stringify(report) });
    await page.getByText('abababababab').waitFor({ timeout: 10e3 });
  });
  await p2pctl('warm', 'shop/api:2.4');
  await open('Deployment');
  await see('succeeded');
  await check('finished deployment');
  await pull([nodes[0]], 'library/redis', '8');
  await open('Pulls');
  await activate('link', 'redis:8');
  await page.locator('.waterfall').waitFor();
  await check('waterfall');
  await open('Overview');
  await eventually(async () => assert.equal((await page.locator('main').innerText()).match(/\d%/g).length, 1, 'one ratio'));
}

async function changesAndPrivateNamesNeedTheToken() {
  const login = await get(`${tokenService}?service=registry.docker.io&scope=repository:shop/billing:pull`, { headers: { Authorization: `Basic ${btoa('ann:secret')}` } });
  await pull([nodes[0]], 'shop/billing', '1', `Bearer ${JSON.parse(login).token}`);
  await open('Images');
  await see(/Unlock to see \d+ private/);
  assert.doesNotMatch(await page.content(), /billing/);
  await seeCount('main button', 0);
  await activate('link', 'Events');
  await see('Unlock this page to see who changed what');
  await activate('button', 'Unlock');
  await type('wrong');
  await see('Wrong admin token');
  await check('dialog');
  await type(nodes[0].token);
  await open('Images');
  await see('shop/billing');
  await change('Pin', 'Unpin', 'docker.io/shop/api:2.4');
  await check('pinned image');
  await change('Unpin', 'Pin', 'docker.io/shop/api:2.4');
  await open('Events');
  await see('admin token on web-1');
  await check('events');
  await open('Hosts');
  await activate('link', 'web-3');
  await change('Drain', 'Resume', 'web-3');
  await check('host');
  await change('Resume', 'Drain', 'web-3');
  assert.match(readFileSync(`${nodes[0].dir}/audit.log`, 'utf8'), /images\/pin.*shop\/api:2.4[^]*images\/unpin[^]*nodes\/drain/);
}

async function aLostHostIsAnAlarm() {
  process.kill(nodes[1].pid, 'SIGKILL');
  await open('Alarms');
  await see('If you reboot web-2');
  await see('Host web-2 ');
  await check('alarm');
  await activate('link', 'web-2');
  await activate('button', 'Forget web-2');
  await seeCount('tbody tr', nodes.length - 1);
}

async function aLargeFarmStaysUsable() {
  await page.goto(`/#deployment?image=${await pretendLargeFarm(page)}`);
  await page.evaluate(axe.source);
  await see('988 others');
  await seeCount('.hosts li', 50);
  await page.goto('/#hosts');
  await seeCount('tbody tr', 50);
  await seeCount('tbody tr:has-text("gone")', 20);
  await seeCount('tbody tr:has-text("disk")', 30);
  await see('of 2.0 GiB'); // what the free space allows, as in p2pctl status --wide
  await check('many hosts');
  await page.getByLabel('Filter').fill('host-999');
  await seeCount('tbody tr', 1);
  await page.goto('/#alarms');
  await see('200 hosts: disk');
  await seeCount('tbody tr', 10);
  await see('p2pctl node rm host-57');
  await check('many alarms');
  await page.goto('/#overview');
  await see('On host-3, Podman is not set up to use the farm.');
  await see('Only pulls through Pullonce are counted.');
  page.stopPretending();
}

// aBrokenStreamLocksThePage kills the node while the page is hidden, and listens on its port as another user could.
async function aBrokenStreamLocksThePage() {
  await page.reload();
  await activate('button', 'Unlock');
  await type(nodes[0].token);
  await page.getByRole('button', { name: 'Lock', exact: true }).waitFor();
  const setHidden = hidden => page.evaluate(value => {
    Object.defineProperty(document, 'hidden', { value, configurable: true });
    document.dispatchEvent(new Event('visibilitychange'));
  }, hidden);
  await setHidden(true);
  process.kill(nodes[0].pid, 'SIGKILL');
  await page.getByRole('button', { name: 'Unlock', exact: true }).waitFor();
  const { hostname, port } = new URL(nodes[0].admin), stranger = createServer();
  try {
    await eventually(() => once(stranger.listen(port, hostname), 'listening'));
    const [[request]] = await Promise.all([once(stranger, 'request'), setHidden(false)]);
    assert.equal(request.headers.authorization, undefined);
    assert.doesNotMatch(request.headers['sec-websocket-protocol'] ?? '', /bearer/);
  } finally {
    stranger.close().closeAllConnections();
  }
}

try {
  for (const step of [everyPageWorksDuringAPull, changesAndPrivateNamesNeedTheToken, aLostHostIsAnAlarm, aLargeFarmStaysUsable, aBrokenStreamLocksThePage]) {
    await step();
    assert.deepEqual(problems, []);
    console.log(`ok ${step.name}`);
  }
} catch (e) {
  console.error(problems, await page.locator('body').innerText());
  throw e;
} finally {
  await browser.close();
}
