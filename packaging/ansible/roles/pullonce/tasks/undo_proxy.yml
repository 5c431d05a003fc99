# This restarts Docker.
- name: Turn Docker's proxy off
  ansible.builtin.command:
    cmd: p2pctl setup docker --proxy --undo --yes
    removes: /etc/systemd/system/docker.service.d/zz-pullonce-proxy.conf
