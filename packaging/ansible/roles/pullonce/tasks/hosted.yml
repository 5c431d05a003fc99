- name: Check whether the registry proxy provides hosted images to Docker
  ansible.builtin.stat:
    path: "{{ pullonce_proxy_drop_in_path }}"
    get_checksum: false
  register: pullonce_proxy_drop_in

- name: Configure the engines for hosted images, or undo that
  ansible.builtin.command:
    cmd: p2pctl setup {{ item }} --hosted {{ '' if pullonce_hosted | bool else '--undo' }} -o json
    stdin: "no"
  loop: "{{ pullonce_host_engines }}"
  when: not (item == 'docker' and pullonce_hosted | bool and pullonce_proxy_drop_in.stat.exists)
  register: pullonce_setup
  changed_when: pullonce_setup.rc == 0 and (pullonce_setup.stdout | from_json).changed
