# This deletes containers that were created with fast start, and restarts the engine. It fails if a container is still
# using fast start.
- name: Disable fast start
  ansible.builtin.command:
    cmd: p2pctl setup {{ item }} --fast-start --undo
    stdin: "no"
    removes: /etc/{{ item }}/pullonce-fast-start-undo.json
  loop: [docker, containerd]
