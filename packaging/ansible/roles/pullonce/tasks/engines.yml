# Skip containerd if Docker is running, because Docker's containerd instance does not pull images itself.
- name: Detect the container engines # noqa: command-instead-of-module
  ansible.builtin.shell: |
    if systemctl --quiet is-active docker snap.docker.dockerd; then
      echo docker
    elif systemctl --quiet is-active containerd; then
      echo containerd
    fi
    if systemctl --quiet is-active crio; then echo crio; fi
    if command -v podman >/dev/null; then echo podman; fi
  register: pullonce_found_engines
  changed_when: false
  check_mode: false
  when: pullonce_engines == 'auto'

- name: Configure Docker to pull through the node
  ansible.builtin.include_tasks: docker.yml
  vars:
    pullonce_docker_flags: ""
  when: "'docker' in pullonce_host_engines"

- name: Configure the other engines to pull through the node
  ansible.builtin.command:
    cmd: p2pctl setup {{ item }} -o json
    stdin: "no"
  loop: "{{ pullonce_host_engines | reject('eq', 'docker') }}"
  register: pullonce_setup
  changed_when: pullonce_setup.rc == 0 and (pullonce_setup.stdout | from_json).changed
