# This restarts Docker.
- name: Disable the registry proxy for Docker
  ansible.builtin.command:
    cmd: p2pctl setup docker --proxy --undo --yes
    removes: /etc/systemd/system/docker.service.d/zz-pullonce-proxy.conf
