// Runs p2pengine against a mock Docker API or a real daemon.
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtemp, rm, writeFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { promisify } from 'node:util';
import { eventually, programs } from '../farm.js';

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

  t.after(async () => {
    docker.close().closeAllConnections();
    await rm(directory, { recursive: true });
  });
  runP2pengine(t, node, socket, directory);
}

/** Connects p2pengine and a real Docker daemon to a node until the test t ends, and returns its CLI. */
export async function runDocker(t, node) {
  const directory = await mkdtemp('/tmp/p2pengine-');
  const socket = `${directory}/docker.sock`;
  const config = {
    'registry-mirrors': [node.registry],
    hosts: [`unix://${socket}`],
    'data-root': `${directory}/data`,
    'exec-root': `${directory}/exec`,
    pidfile: `${directory}/pid`,
    'storage-driver': 'vfs',
    bridge: 'none',
    'ip-forward': false,
    iptables: false,
    ip6tables: false,
    'log-level': 'error',
  };
  await writeFile(`${directory}/daemon.json`, JSON.stringify(config));

  // An empty /run makes the daemon start its own containerd.
  const script = 'mount -t tmpfs tmpfs /run && exec dockerd --config-file "$0"';
  runUntilEnd(t, 'unshare', '--mount', 'sh', '-c', script, `${directory}/daemon.json`);
  t.after(() => rm(directory, { recursive: true }));

  const run = promisify(execFile);
  const docker = async (...args) => (await run('docker', ['--host', `unix://${socket}`, ...args])).stdout;
  await eventually(() => docker('version'));
  runP2pengine(t, node, socket, directory);
  return docker;
}

function runP2pengine(t, node, engineSocket, hostsDirectory) {
  runUntilEnd(t, `${programs}/p2pengine`,
    '--socket', node.socket.replace('unix://', ''), '--engine-socket', engineSocket, '--hosts-dir', hostsDirectory);
}

function runUntilEnd(t, program, ...args) {
  const child = spawn(program, args, { stdio: 'inherit' });
  const exited = once(child, 'exit');
  t.after(async () => {
    child.kill();
    await exited;
  });
}
