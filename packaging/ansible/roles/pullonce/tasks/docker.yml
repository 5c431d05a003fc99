# Runs the setup command for Docker with the flags in pullonce_docker_flags. If the command would restart Docker, it
# runs on one host at a time, and requires pullonce_allow_docker_restart unless Docker is unused.
#
# Without pipelining, a command inherits Ansible's terminal, and setup would wait at its prompt. Every setup task
# therefore sets stdin. The value must not be empty, or Ansible ignores it.
- name: Check whether the change restarts Docker
  ansible.builtin.command:
    cmd: p2pctl setup docker {{ pullonce_docker_flags }} --dry-run -o json
    stdin: "no"
  register: pullonce_docker_plan
  changed_when: false

- name: Change Docker's configuration without a restart
  ansible.builtin.command:
    cmd: p2pctl setup docker {{ pullonce_docker_flags }} -o json
    stdin: "no"
  when: not pullonce_restarts_docker
  register: pullonce_setup
  changed_when: pullonce_setup.rc == 0 and (pullonce_setup.stdout | from_json).changed

# Stopped containers count, because a restart policy may start them. If the query fails, Docker is assumed to be in use.
- name: Check whether Docker has containers or belongs to a swarm # noqa: command-instead-of-module
  ansible.builtin.shell: |
    systemctl --quiet is-active docker snap.docker.dockerd || exit 0
    unset DOCKER_CONTEXT DOCKER_TLS DOCKER_TLS_VERIFY
    export DOCKER_HOST=unix:///run/docker.sock
    [ "$(docker info --format '{% raw %}{{.Containers}} {{.Swarm.LocalNodeState}}{% endraw %}')" = '0 inactive' ]
  when: pullonce_restarts_docker and not pullonce_allow_docker_restart | bool
  register: pullonce_docker_unused
  changed_when: false
  failed_when: false

- name: Check that Docker may be restarted
  ansible.builtin.assert:
    that: pullonce_allow_docker_restart | bool or pullonce_docker_unused.rc == 0
    fail_msg: >-
      This change restarts Docker, which has containers, belongs to a swarm, or could not be queried.
      Set pullonce_allow_docker_restart to true to allow the restart.
    quiet: true
  when: pullonce_restarts_docker

- name: Change Docker's configuration and restart it, one host at a time
  ansible.builtin.command:
    cmd: p2pctl setup docker {{ pullonce_docker_flags }} --yes -o json
    stdin: "no"
  when: pullonce_restarts_docker
  throttle: 1
  changed_when: true
