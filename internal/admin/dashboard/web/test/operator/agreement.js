// Compares the dashboard with the output of p2pctl. The tests share a farm of three servers and two agents.
import assert from 'node:assert/strict';
import test from 'node:test';
import { eventually, nodes, pull, setRate } from '../farm.js';
import {
  addFault, button, card, clearFaults, farmStatus, memberOf, open, openUnlocked, p2pctl, publish, restartNode, row,
  short, shows, startNode, stat, stopNode, tryP2pctl, warm,
} from './tools.js';

const MiB = 2 ** 20;

/** Returns the text "N of M" for the number of hosts that have an image, according to p2pctl image inspect. */
async function readyHosts(name) {
  const { images } = JSON.parse(await p2pctl('image', 'inspect', name, '-o', 'json'));
  return `${images[0].hosts?.length ?? 0} of ${nodes.length}`;
}

/** Returns the KEPT column of p2pctl image ls for a digest. */
async function keptColumn(digest) {
  const lines = (await p2pctl('image', 'ls')).split('\n');
  const line = lines.find(text => text.includes(short(digest)));
  return line.slice(lines[0].indexOf('KEPT')).trim();
}

// This test must run first, while the farm has fetched more than it has served.
test('savings are never negative', async () => {
  await warm('shop/api:2.4');
  const [, total, today] = (await p2pctl('status')).match(/^saved (.+) since .* \((.+) today\)/m);
  assert.equal(total, '0 B');

  const page = await open('overview');
  await shows(card(page, 'Internet traffic'), 'MiB');
  assert.equal(await stat(page, 'Total traffic saved').locator('b').innerText(), total);
  assert.equal(await stat(page, 'Traffic saved today').locator('b').innerText(), today);
});

test('the share served from within the farm does not depend on the savings', async () => {
  await pull(nodes.slice(0, 2), 'library/redis', '8');
  await pull(nodes.slice(0, 2), 'library/redis', '8');
  const { served } = (await farmStatus()).totals;
  const within = served.disk.bytes + served.peer.bytes;
  const share = Math.floor((100 * within) / (within + served.upstream.bytes));
  assert(share >= 50, `${share}% came from the caches and peers`);

  const page = await open('overview');
  await shows(stat(page, 'Served from within the farm').locator('b'), `${share}%`);
  assert.equal(await stat(page, 'Total traffic saved').locator('b').innerText(), '0 B');
  assert.doesNotMatch(await page.locator('main').innerText(), /second host/);

  await page.goto('/#pulls');
  await shows(page.locator('tbody tr').first(), 'MiB from the local cache');
});

test('voters have the roles and states of p2pctl catalog status', async () => {
  const table = await p2pctl('catalog', 'status');
  const page = await open('catalog');
  for (const { name } of nodes.slice(0, 3)) {
    const [, role, state] = table.match(new RegExp(`^\\W*${name}\\b.* (leader|voter) +(\\w+)`, 'm'));
    await shows(row(page, name).locator('[data-label=Role]'), role);
    await shows(row(page, name).locator('[data-label=State]'), state);
  }
});

test('the latest deployment is shown, also after a reload', async () => {
  const digest = await publish('shop/small', '1', MiB);
  assert((await warm('shop/small:1')).includes(short(digest)));

  const page = await open('deployment');
  await shows(page.locator('main'), 'shop/small:1', short(digest));

  await page.reload();
  await shows(page.locator('main'), 'shop/small:1', short(digest));
  await shows(stat(page, 'Hosts ready'), await readyHosts('shop/small:1'));
});

test('a deployment stays on the page when its tag is pinned', async t => {
  await publish('shop/web', 'stable', 4 * MiB);
  const [old] = (await warm('shop/web:stable')).match(/sha256:\w+/);
  const digest = await publish('shop/web', 'stable', 2 * MiB);
  const following = await open('deployment');

  t.after(() => setRate(0));
  await setRate(20e3);
  const warming = warm('shop/web:stable', '--pin');
  t.after(() => warming);
  const linked = await open(`deployment?image=docker.io/shop/web@${digest}`);
  await shows(linked.locator('main'), 'Hosts ready');

  const list = await open('images');
  const hold = await keptColumn(old);
  assert.equal(hold, 'pinned while a deployment runs');
  await shows(row(list, short(old)), 'pinned');
  const heldRow = await row(list, short(old)).innerText();

  await setRate(0);
  await warming;
  for (const page of [linked, following]) {
    await shows(page.locator('main'), 'shop/web:stable', short(digest), 'pinned');
    await shows(stat(page, 'Hosts ready'), await readyHosts('shop/web:stable'));
  }
  assert(heldRow.includes(hold), `during the deployment, the old version was listed as "${heldRow}"`);
});

test('images have the states of p2pctl image ls', async () => {
  const digests = {};
  for (const name of ['blocked', 'expiring', 'kept']) {
    digests[name] = await publish(`state/${name}`, '1', 4096);
  }
  await warm('state/blocked:1', 'state/expiring:1');
  await warm('state/kept:1', '--keep');
  await p2pctl('pin', 'state/expiring:1', '--ttl', '1h');
  await p2pctl('image', 'block', `state/blocked:1@${digests.blocked}`, '--reason', 'a secret flaw');

  const page = await openUnlocked('images');
  const expected = { blocked: /^blocked$/, expiring: /^pinned until /, kept: /^kept warm$/ };
  for (const [name, digest] of Object.entries(digests)) {
    const state = await keptColumn(digest);
    assert.match(state, expected[name]);
    await shows(row(page, short(digest)).locator('[data-label=State]'), state);
  }
  assert.equal(await row(page, short(digests.blocked)).getByRole('button').count(), 0);

  await row(page, short(digests.blocked)).getByRole('link').click();
  await shows(page.locator('main'), 'blocked', 'a secret flaw');
  assert.doesNotMatch(await page.locator('main').innerText(), /\bready\b/);

  const locked = await open('images');
  await shows(locked.locator('main'), 'state/kept');
  assert.doesNotMatch(await locked.content(), /state\/blocked|secret flaw/);
});

test('transfer figures are marked as incomplete after a restart', async () => {
  const fetchedBy = member => member.node.savings.total.upstream_bytes;
  const before = new Map((await farmStatus()).members.map(member => [member.id, fetchedBy(member)]));
  const digest = await publish('shop/restarted', '1', 8 * MiB);
  await warm('shop/restarted:1');
  const { members } = await farmStatus();
  const downloader = members.find(member => fetchedBy(member) - before.get(member.id) > 4 * MiB);

  const address = `deployment?image=docker.io/shop/restarted:1@${digest}`;
  const complete = stat(await open(address), 'From the upstream');
  await shows(complete.locator('b'), '8.0 MiB');
  assert.doesNotMatch(await complete.innerText(), /at least/i);

  await restartNode(nodes.findIndex(node => node.name === downloader.name));
  const page = await open(address);
  await shows(stat(page, 'From the upstream'), 'at least');
  await shows(page.locator('main'), 'incomplete', `no transfer records from ${downloader.name}`);

  await page.goto('/#hosts');
  const fetched = fetchedBy((await farmStatus()).members.find(member => member.id === downloader.id));
  const cell = row(page, downloader.name).locator('[data-label="From upstreams"]');
  await shows(cell, `${(fetched / MiB).toFixed(1)} MiB`);
});

const failures = {
  'before it starts': { fault: { do: 'status', status: 503 }, flags: [] },
  'after it holds the tag': { fault: { do: 'hang-at', at: MiB / 2 }, flags: ['--pin', '--timeout', '3s'] },
};
for (const [when, { fault, flags }] of Object.entries(failures)) {
  test(`a deployment that fails ${when} is not ready`, async t => {
    const repository = `failing/${fault.do}`;
    await publish(repository, '1', 2 * MiB);
    await warm(`${repository}:1`);
    const digest = await publish(repository, '1', MiB);
    t.after(clearFaults);
    await addFault({ kind: 'blob', repo: repository, ...fault });

    await eventually(async () => {
      assert.equal((await tryP2pctl('warm', `${repository}:1`, ...flags)).code, 1);
      assert((await p2pctl('image', 'ls')).includes(short(digest)));
    });
    const ready = await readyHosts(`${repository}@${digest}`);
    assert.equal(ready, `0 of ${nodes.length}`);

    const page = await open('deployment');
    await shows(page.locator('main'), short(digest));
    await shows(stat(page, 'Hosts ready'), ready);
  });
}

test('a drained server is safe to reboot, and the other servers are not', async t => {
  const [drained, other] = [await memberOf(1), await memberOf(2)];
  t.after(() => p2pctl('node', 'drain', '--cancel', drained.name));
  const page = await openUnlocked(`hosts?id=${drained.id}`);
  await button(page, `Drain ${drained.name}`).click();
  await shows(page.getByRole('status'), 'done');
  assert.doesNotMatch(await page.getByRole('status').innerText(), /shut down/, 'a notice outlasts this verdict');
  const verdict = (await p2pctl('node', 'drain', drained.name)).trim();

  assert.match(await p2pctl('status'), new RegExp(`${drained.name} .* draining`));
  await shows(page.locator('h1 + .badge'), 'draining');
  await shows(card(page, 'If you reboot this host'), 'It is safe to reboot');
  await shows(page.locator('main'), verdict);
  await shows((await open(`hosts?id=${drained.id}`, nodes.at(-1))).locator('main'), verdict);

  await page.goto(`/#hosts?id=${other.id}`);
  const [risk] = (await memberOf(2)).reboot_risks;
  assert.match(risk, /no quorum/);
  await shows(card(page, 'If you reboot this host'), risk);
});

test('a drain shows its progress and why it failed', async t => {
  const server = await memberOf(1);
  const page = await openUnlocked(`hosts?id=${server.id}`);
  await stopNode(2);
  t.after(() => startNode(2));

  await button(page, `Drain ${server.name}`).click();
  const draining = tryP2pctl('node', 'drain', server.name); // waits for the same drain
  const progress = 'waiting until the other servers form a quorum';
  await shows(page.getByRole('status'), 'draining', progress);

  const { code, output } = await draining;
  assert.equal(code, 1);
  assert(output.includes(progress), output);
  const [reason] = output.match(/node \S+ stays in service: .*/);
  await shows(page.getByRole('status'), 'failed', reason);

  await page.reload();
  await shows(page.locator('main'), reason);
});
