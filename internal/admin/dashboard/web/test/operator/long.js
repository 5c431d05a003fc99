// Tests a farm of 14 hosts with long names. It must run in a network namespace that has the address REMOTE_ADDRESS.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { mkdir, writeFile } from 'node:fs/promises';
import test from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually, nodes, programs, pull, setRate } from '../farm.js';
import { runContainer, runDocker } from './docker.js';
import { startProxy } from './proxy.js';
import {
  button, cacheImage, card, enterToken, memberOf, open, openUnlocked, p2pctl, publish, restartNode, row, short, shows,
  startNode, stat, stopNode, tryP2pctl,
} from './tools.js';

const MiB = 2 ** 20;

test('a deployment on more than 12 hosts', async () => {
  const output = await p2pctl('warm', 'shop/api:2.4', '--wait', '100%');
  const page = await open('deployment');
  await shows(stat(page, 'Hosts ready'), output.match(/(\d+ of \d+) hosts ready/)[1]);

  const names = nodes.map(node => node.name);
  assert.deepEqual(await page.locator('.hosts li a').allInnerTexts(), names);

  const labels = await page.locator('.node:not(.upstream) .name').allTextContents();
  const shown = names.slice(0, 12).map(name => name.split('.')[0]);
  assert.deepEqual(labels, [...shown, `${nodes.length - 12} others`]);
});

test('the ready hosts are those of p2pctl warm with --hosts and --engine', async () => {
  await publish('shop/canary', '1', MiB);
  const command = ['warm', 'shop/canary:1', '--wait', '100%', '--hosts', `${nodes[3].name},${nodes[4].name}`];
  assert.match(await p2pctl(...command), /2 of 2 hosts ready/);
  const page = await open('deployment');
  await shows(page.locator('h1'), 'shop/canary');
  await shows(stat(page, 'Hosts ready'), '2 of 2', `${nodes.length - 2} not counted`);

  const { code, output } = await tryP2pctl(...command, '--engine');
  assert.equal(code, 1, output);
  await shows(page.locator('.result'), 'failed', 'p2pengine is not connected');
  await shows(stat(page, 'Hosts ready'), '0 of 2');
  await shows(page.locator('.hosts'), 'cached, but not ready');
});

test('a reverse proxy that breaks the WebSocket is reported', async t => {
  for (const forwardsUpgrade of [false, true]) {
    const page = await open('overview', { admin: await startProxy(t, nodes[0].admin, forwardsUpgrade) });
    await shows(page.locator('main [role=alert]'), 'WebSocket', 'reverse proxy', 'Upgrade', 'Origin');

    // A proxy that rewrites every Origin header would let any website read the events.
    await shows(page.locator('main [role=alert]'), "only if Origin is the proxy's own origin");
  }
});

test('a drained server is not shown as safe after another server fails', async () => {
  const drained = await memberOf(1);
  const verdict = (await p2pctl('node', 'drain', drained.name)).trim();
  const page = await open(`hosts?id=${drained.id}`);
  const pageOnFailingServer = await open(`hosts?id=${drained.id}`, nodes[2]);
  await shows(page.locator('.alarm.good'), verdict);
  await shows(pageOnFailingServer.locator('.alarm.good'), verdict);

  await stopNode(2);
  try {
    await shows(card(page, 'If you reboot this host'), 'no quorum');
    await shows(pageOnFailingServer.locator('main'), 'No connection');
    assert.equal(await page.locator('.alarm.good').count(), 0);
    assert.equal(await pageOnFailingServer.locator('.alarm.good').count(), 0);
  } finally {
    await p2pctl('node', 'drain', '--cancel', drained.name); // the farm does not settle during a drain
    await startNode(2);
  }
});

test('long names fit the window', async () => {
  const repository = `shop/${'a-very-long-name-'.repeat(10)}app`;
  await publish(repository, '1', MiB);
  await pull([nodes[0]], repository, '1');

  const page = await open('images');
  const linesOf = element => {
    const range = document.createRange();
    range.selectNodeContents(element);
    return range.getClientRects().length;
  };
  for (const width of [1440, 900]) {
    await page.setViewportSize({ width, height: 900 });
    for (const cell of ['[data-label=Size]', 'code']) {
      assert.equal(await row(page, 'long-name').locator(cell).evaluate(linesOf), 1, `lines of ${cell} at ${width}px`);
    }
  }

  await page.setViewportSize({ width: 320, height: 900 });
  await page.goto('/#pulls');
  await page.getByText('Recent pulls').waitFor();
  assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), 'the list of pulls overflows');
});

test('a delayed action fails instead of running late', async () => {
  const tag = await cacheImage('delayed/app');
  await p2pctl('pin', tag);
  const page = await openUnlocked('images');
  await page.route('**/v1/images/unpin', async route => {
    const deadline = Date.parse(route.request().headers()['pullonce-deadline']);
    await sleep(Math.max(0, deadline - Date.now()) + 100);
    await route.continue();
  });

  await button(page, `Unpin ${tag}`).click();
  await shows(page.getByRole('status'), 'failed', 'nothing was changed');
  assert.match(await p2pctl('image', 'ls'), /delayed\/app:1 .* pinned/);
});

test('running containers are those of p2pctl image inspect', async t => {
  const digests = [];
  for (const node of nodes.slice(3, 5)) {
    const digest = await publish('shop/running', '1', MiB);
    await p2pctl('warm', 'shop/running:1', '--wait', '100%');
    await runContainer(t, node, `shop/running@${digest}`);
    digests.push(digest);
  }

  const page = await open('deployment');
  for (const [i, version] of ['different version', 'selected version'].entries()) {
    const [digest, host] = [short(digests[i]), nodes[3 + i].name];
    await eventually(async () => {
      assert.match(await p2pctl('image', 'inspect', 'shop/running:1'), new RegExp(`^${digest} .* ${host}$`, 'm'));
    });
    await shows(row(card(page, 'Running containers'), digest), version, host);
  }
});

test('the page follows warm --engine with a real engine', async t => {
  const node = nodes[7];
  const docker = await runDocker(t, node);
  const digest = await publish('shop/engine', 'stable', 4 * MiB);
  const page = await open('deployment');
  t.after(() => setRate(0));
  await setRate(50e3);
  await eventually(async () => assert((await memberOf(7)).node.engine?.name, 'p2pengine is not connected'));

  const warming = tryP2pctl('warm', 'shop/engine:stable', '--engine', '--pin', '--hosts', node.name);
  await shows(page.locator('.result'), 'running', '--pin --engine');
  await shows(page.locator('.image'), 'shop/engine:stable', short(digest));
  await shows(stat(page, 'Hosts ready'), '0 of 1');
  assert.equal(await docker('images', '--quiet'), '');

  await setRate(0);
  await shows(stat(page, 'Hosts ready'), '1 of 1');
  assert.match(await docker('image', 'inspect', `shop/engine@${digest}`), /"Layers"/);

  const { code, output } = await warming;
  assert.equal(code, 0, output);
  await shows(page.locator('.result'), 'succeeded');
  await shows(page.locator('.image'), 'pinned');
});

test('a deployment whose p2pctl was killed does not stay running', async t => {
  await publish('shop/killed', '1', 4 * MiB);
  t.after(() => setRate(0));
  await setRate(10e3);
  const env = { ...process.env, P2PCTL_ADDRESS: nodes[0].socket };
  const command = spawn(`${programs}/p2pctl`, ['warm', 'shop/killed:1'], { env, stdio: 'ignore' });
  t.after(() => command.kill());

  const page = await open('deployment', nodes.at(-1));
  await shows(page.locator('main'), 'shop/killed:1', 'running');
  command.kill('SIGKILL');
  await shows(page.locator('.result'), 'abandoned', 'killed');
});

test('the pulls that use the farm are those of p2pctl status', async () => {
  for (const [index, isSetUp] of [[5, true], [6, false]]) {
    const { dir, registry } = nodes[index];
    await mkdir(`${dir}/certs.d/docker.io`, { recursive: true });
    if (isSetUp) {
      const hosts = `[host."${registry}"]\ncapabilities = ["pull", "resolve"]\n`;
      await writeFile(`${dir}/certs.d/docker.io/hosts.toml`, hosts);
    }
    await restartNode(index, `P2PCTL_HOSTS_DIR=${dir}/certs.d`);
  }

  const lines = (await p2pctl('status')).match(/^On .*, containerd is .*/gm);
  assert.equal(lines.length, 2, lines.join('\n'));
  await shows(card(await open('overview'), 'Which pulls use the farm'), ...lines);
});

test('another host sees no image names, and cannot unlock the page', async () => {
  const address = `${process.env.REMOTE_ADDRESS}:5080`;
  const digest = await publish('shop/hidden', '1', MiB);
  await restartNode(1, `P2PD_ADMIN_LISTEN=${address}`);
  await pull([nodes[1]], 'shop/hidden', '1');
  await p2pctl('warm', 'shop/hidden:1', '--keep');
  await p2pctl('pin', 'shop/hidden:1');

  const page = await open('overview', { admin: `http://${address}` });
  const events = [];
  page.on('websocket', socket => socket.on('framereceived', frame => events.push(frame.payload)));
  await page.reload();
  await shows(page.locator('main'), `${nodes.length} of ${nodes.length} hosts responding`);

  const expected = {
    images: 'private or blocked images',
    pulls: 'name hidden',
    deployment: 'hidden deployment',
    events: 'Unlock this page',
    [`deployment?image=docker.io/shop/hidden@${digest}`]: 'requires the admin token',
  };
  for (const [hash, text] of Object.entries(expected)) {
    await page.goto(`/#${hash}`);
    await shows(page.locator('main'), text);
  }
  assert.match(events.join(), /"name":"images"/);
  assert.doesNotMatch(events.join(), /shop\//);

  await button(page, 'Unlock').click();
  await enterToken(page, nodes[1].token);
  await shows(page.locator('dialog [role=alert]'), "only allowed from the node's own host");
});
