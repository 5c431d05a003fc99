- name: Check whether Docker uses the registry proxy
  ansible.builtin.stat:
    path: /etc/systemd/system/docker.service.d/zz-pullonce-proxy.conf
    get_checksum: false
  register: pullonce_proxy_drop_in

- name: Disable the registry proxy for Docker
  ansible.builtin.include_tasks: docker.yml
  vars:
    pullonce_docker_flags: --proxy --undo
  when: pullonce_proxy_drop_in.stat.exists
