// Tests that the Deployment page shows what p2pctl warm and rollback did, on a farm of three servers and two agents.
import assert from 'node:assert/strict';
import test from 'node:test';
import { eventually, nodes, pull, setRate } from '../farm.js';
import {
  addFault, button, card, clearFaults, open, openUnlocked, p2pctl, publish, row, short, shows, stat, tryP2pctl,
  unlock, warm,
} from './tools.js';

const MiB = 2 ** 20;
const ALL = `${nodes.length} of ${nodes.length}`;

test('a reloaded page follows the next deployment, and lists the earlier one', async () => {
  const old = await publish('follow/app', 'stable', 4096);
  await warm('follow/app:stable', '--pin');
  const page = await open('deployment');
  await shows(page.locator('main'), 'follow/app:stable', short(old), ALL);
  await page.reload();

  const digest = await publish('follow/app', 'stable', 4096);
  await warm('follow/app:stable', '--pin');
  await shows(page.locator('main > :first-child'), short(digest));

  await row(card(page, 'Recent deployments'), short(old)).getByRole('link').click();
  await shows(page.locator('.image'), short(old));
  await page.goBack();
  await shows(page.locator('.image'), short(digest));

  await p2pctl('rollback', 'follow/app:stable');
  await shows(page.locator('.image'), short(old));
  await shows(page.locator('.result'), 'rollback', 'succeeded');
});

test('a deployment that timed out stays failed after its downloads finish', async t => {
  await publish('slow/app', 'stable', 4096);
  await warm('slow/app:stable', '--pin');
  const digest = await publish('slow/app', 'stable', MiB);
  t.after(() => setRate(0));
  await setRate(50e3);
  assert.equal((await tryP2pctl('warm', 'slow/app:stable', '--pin', '--timeout', '2s')).code, 1);
  await setRate(0);
  await pull(nodes, 'slow/app', digest);

  const page = await open('deployment');
  await shows(page.locator('main'), short(digest), 'failed', 'no tags were changed');
  await shows(stat(page, 'Hosts ready'), `0 of ${nodes.length}`);
  assert.equal(await page.locator('.hosts .good, .node.good').count(), 0);
});

test('a deployment with a missing layer shows the reason', async t => {
  await publish('missing/app', '1', MiB);
  t.after(clearFaults);
  await addFault({ kind: 'blob', repo: 'missing/app', do: 'status', status: 404 });
  const { code, output } = await tryP2pctl('warm', 'missing/app:1', '--pin', '--timeout', '2s');
  assert.equal(code, 1);
  assert.match(output, /not found/);

  await shows((await open('deployment')).locator('main'), 'missing/app', 'failed', 'not found');
});

test('the heading and the Pin button use the tag that was deployed', async () => {
  const digest = await publish('alias/app', ['latest', 'v2'], 4096);
  await pull([nodes[0]], 'alias/app', 'latest');
  await warm('alias/app:v2');

  const page = await openUnlocked('deployment');
  await shows(page.locator('main'), short(digest), ALL);
  assert.equal(await page.locator('h1').innerText(), 'alias/app:v2');
  await button(page, 'Pin docker.io/alias/app:v2').waitFor();
});

test('a deployment of two images shows both', async t => {
  const small = await publish('both/small', '1', 4096);
  const large = await publish('both/large', '1', 2 * MiB);
  t.after(() => setRate(0));
  await setRate(20e3);
  const warming = warm('both/small:1', 'both/large:1');
  t.after(() => warming);

  const page = await open('deployment');
  await shows(page.locator('h1'), 'both/small:1', 'both/large:1');
  await shows(page.locator('.result'), 'running');
  await shows(row(card(page, 'Images'), short(large)), `0 of ${nodes.length}`);

  await setRate(0);
  await shows(page.locator('.result'), 'succeeded');
  for (const digest of [small, large]) {
    await shows(row(card(page, 'Images'), short(digest)), ALL);
  }
});

test('a locked page reports that a newer deployment is hidden', async () => {
  await publish('public/app', '1', 4096);
  await warm('public/app:1');
  await publish('shop/ledger', '1', 4096);
  await warm('shop/ledger:1');

  const page = await open('deployment');
  const events = [];
  page.on('websocket', socket => socket.on('framereceived', frame => events.push(frame.payload)));
  await page.reload();
  await shows(page.locator('main'), 'public/app:1', '1 newer deployment is hidden');
  await eventually(() => assert.match(events.join(), /public\/app/));
  assert.doesNotMatch(events.join(), /ledger/);

  await unlock(page);
  await shows(page.locator('h1'), 'shop/ledger:1');
});

test('the unlocked page lists the recent events as text', async () => {
  const reason = '<img src=x onerror="alert(1)">';
  const digest = await publish('events/app', '1', 4096);
  await warm('events/app:1');
  await p2pctl('image', 'block', `events/app@${digest}`, '--reason', reason);

  const page = await open('events');
  await shows(page.locator('main'), 'Unlock this page');
  await unlock(page);
  await shows(row(page, 'block'), reason, `on ${nodes[0].name}`);
  await shows(row(page, 'warm'), 'events/app:1', short(digest), 'succeeded');
});
