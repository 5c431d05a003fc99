import assert from 'node:assert/strict';
import test from 'node:test';
import { findImage, hostLabels, matchesFilter, withoutTag } from '../src/names.js';

test('withoutTag keeps the port of a registry', () => {
  assert.equal(withoutTag('own.example:5000/web:1@sha256:ab'), 'own.example:5000/web@sha256:ab');
  assert.equal(withoutTag('own.example:5000/web@sha256:ab'), 'own.example:5000/web@sha256:ab');
});

test('findImage prefers the requested tag, and then a pinned tag', () => {
  const images = [
    { name: 'a/web:old@sha256:00', state: { pinned: true } },
    { name: 'a/web:1@sha256:ab', state: {} },
    { name: 'a/web:stable@sha256:ab', state: { pinned: true } },
  ];
  assert.equal(findImage(images, 'a/web:1@sha256:ab'), images[1]);
  assert.equal(findImage(images, 'a/web@sha256:ab'), images[2]);
  assert.equal(findImage(images, 'a/other@sha256:ab'), undefined);
});

test('hostLabels keeps the part that differs', () => {
  const cases = [
    [['ip-10-0-1-23.eu-west-1.compute.internal', 'web'], ['ip-10-0-1-23', 'web']],
    [['web.eu.example', 'web.us.example'], ['web.eu.example', 'web.us.example']],
    [['10.0.0.1', '192.168.0.1'], ['10.0.0.1', '192.168.0.1']],
    [['gke-production-pool-1a2b3c4d-x1', 'web'], ['gke-pro…a2b3c4d-x1', 'web']],
  ];
  for (const [names, labels] of cases) {
    assert.deepEqual(hostLabels(names), labels);
  }
});

test('matchesFilter requires every word', () => {
  assert(matchesFilter('farm.internal/web hosted pinned', ' Pinned web '));
  assert(!matchesFilter('farm.internal/web hosted', 'pinned web'));
});
