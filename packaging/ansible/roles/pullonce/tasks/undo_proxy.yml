- name: Check whether Docker uses the registry proxy
  ansible.builtin.stat:
    path: "{{ pullonce_proxy_drop_in_path }}"
    get_checksum: false
  register: pullonce_proxy_drop_in

- name: Disable the registry proxy for Docker
  ansible.builtin.include_tasks: docker.yml
  vars:
    pullonce_docker_flags: --proxy --undo
  when: pullonce_proxy_drop_in.stat.exists
