// Runs p2pengine against a mock Docker API.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, rm } from 'node:fs/promises';
import { createServer } from 'node:http';
import { programs } from '../farm.js';

/** Connects p2pengine to a node until the test t ends. Its engine runs one container of the image repository@digest. */
export async function runContainer(t, node, image) {
  const id = `sha256:${'1'.repeat(64)}`;
  const responses = {
    '/_ping': 'OK',
    '/info': { RegistryConfig: { Mirrors: [node.registry] } },
    '/containers/json': [{ Id: 'web' }],
    '/containers/web/json': { Image: id, Config: { Image: image } },
    '/images/json': [],
    [`/images/${id}/json`]: { Id: id, RepoDigests: [image] },
  };
  const docker = createServer((request, response) => {
    const body = responses[request.url.split('?')[0]];
    response.writeHead(body ? 200 : 404).end(JSON.stringify(body ?? { message: 'not found' }));
  });

  const directory = await mkdtemp('/tmp/p2pengine-'); // a path below TMPDIR can be too long for a socket
  const socket = `${directory}/docker.sock`;
  await once(docker.listen(socket), 'listening');

  const flags = ['--socket', node.socket.replace('unix://', ''), '--engine-socket', socket, '--hosts-dir', directory];
  const p2pengine = spawn(`${programs}/p2pengine`, flags, { stdio: 'inherit' });
  const exited = once(p2pengine, 'exit');
  t.after(async () => {
    p2pengine.kill();
    await exited;
    docker.close().closeAllConnections();
    await rm(directory, { recursive: true });
  });
}
