import assert from 'node:assert/strict';
import test from 'node:test';
import { bytes, sum } from '../src/format.js';
import { OTHERS, deployment, foldWarnings, graph, linkRates, problemText, rollout, runbook, sharedAdvice } from '../src/model.js';

const time = second => new Date(1000 * second).toISOString();
const swarm = (second, slowBytes) => ({
  at: time(second), layers: [{ size: 1000 }], platforms: [[0]],
  hosts: [
    { id: 'a', ready: true, layers: [{ bytes: 1000 }], from_upstream: 1000 },
    { id: 'b', ready: true, layers: [{ bytes: 1000 }], from_peers: { a: 1000 } },
    { id: 'c', layers: [{ bytes: slowBytes, receiving: true }], from_peers: { a: 100, b: slowBytes - 100 }, limit: 50 },
    { id: 'd', error: 'is gone' },
  ],
});
const hosts = deployment(swarm(2, 300), swarm(0, 200), { members: [] });

test('the slow host comes first, with its rate, time, cause and senders', () => {
  assert.deepEqual(hosts.map(h => `${h.id} ${h.state}`), ['c receiving', 'd silent', 'a ready', 'b ready']);
  assert.deepEqual([hosts[0].speed, hosts[0].left, hosts[0].slow], [50, 14, 'limits.peer_download allows only 50 B/s from other hosts']);
  assert.deepEqual(hosts[0].sources, [{ id: 'b', bytes: 200, active: true }, { id: 'a', bytes: 100, active: false }]);
});

test('the picture adds up the bytes of hosts that it leaves out', () => {
  assert.equal(sum(graph(hosts, 12).edges, e => e.bytes), 2300);
  assert.equal(graph(hosts, 1).edges.find(e => e.from === OTHERS).bytes, 300);
});

test('hosts that run another digest come first', () => {
  const host = (id, ...digests) => ({ id, engine: { running: Object.fromEntries(digests.map(d => [`docker.io/a/web@${d}`, 1])) } });
  const groups = rollout({ image: 'docker.io/a/web:1@new', hosts: [host('a', 'new'), host('b', 'old', 'new'), host('c', 'old'), host('d', 'new'), host('e'), { id: 'f' }] });
  assert.deepEqual(groups.map(g => `${g.digests} ${g.hosts}`), ['old c', 'new,old b', 'new a,d']);
});

test('sizes have the units of p2pctl', () => {
  assert.deepEqual([1023, 2 ** 20, 123 * 2 ** 30].map(n => bytes(n)), ['1023 B', '1.0 MiB', '123 GiB']);
});

test('a restart does not count as traffic', () => {
  const status = (second, boot_id, bytes) => ({
    collected_at: time(second),
    members: [{ id: 'a', node: { id: 'a', boot_id, upstream: { bytes_received: bytes }, served: { disk: { bytes }, peer: { bytes }, upstream: { bytes } } } }],
  });
  assert.deepEqual(linkRates(status(0, 'x', 10), status(2, 'x', 30)), [30, 10]);
  assert.deepEqual(linkRates(status(0, 'x', 10), status(2, 'y', 0)), [0, 0]);
});

test('many warnings of one kind about hosts are one group', () => {
  const warnings = [['disk', 'a'], ['disk', 'b'], ['disk', 'c'], ['clock', 'a'], ['clock', 'b'], ...Array(3).fill(['trust', ''])];
  assert.deepEqual(foldWarnings(warnings.map(([kind, member]) => ({ kind, member })), 2).map(group => group.length), [3, 1, 1, 1, 1, 1]);
});

test('runbook returns a URL only for pods', () => {
  assert.match(runbook({ members: [{}, { node: { in_pod: true } }] }), /^https:/);
  assert.match(runbook({ members: [{}, { node: {} }] }), /^\/usr\/share/);
});

test('problemText names an unreachable host', () => {
  assert.equal(problemText({ kind: 'unreachable', member: 'id', name: 'web', text: 'is gone' }), 'host web is gone');
  assert.equal(problemText({ kind: 'disk', member: 'id', name: 'web', text: 'the disk is full' }), 'the disk is full');
});

test('sharedAdvice omits advice that applies to only one host', () => {
  assert.equal(sharedAdvice([{ advice: 'free disk space' }, { advice: 'free disk space' }]), 'free disk space');
  assert.equal(sharedAdvice([{ advice: 'node rm a' }, { advice: 'node rm b' }]), undefined);
});
