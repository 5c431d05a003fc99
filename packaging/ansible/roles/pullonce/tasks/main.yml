- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Check that the inventory contains servers
  ansible.builtin.assert:
    that: groups.pullonce_servers | default([]) | length > 0
    fail_msg: Add at least one host to the pullonce_servers inventory group. Three hosts are recommended.
    quiet: true

- name: Check the control node's tokens
  ansible.builtin.include_tasks: current_tokens.yml
  when: (pullonce_token_dir ~ '/server.token') is file

- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Generate tokens for a new farm
  when: (pullonce_token_dir ~ '/server.token') is not file
  run_once: true # noqa: run-once[task]
  block:
    - name: Look for tokens on the servers
      ansible.builtin.stat:
        path: /etc/p2pd/token
        get_checksum: false
      delegate_to: "{{ item }}"
      loop: "{{ groups.pullonce_servers }}"
      register: pullonce_server_tokens

    # New tokens would split the farm.
    - name: Check that the servers have no existing tokens
      ansible.builtin.assert:
        that: pullonce_server_tokens.results | map(attribute='stat.size', default=0) | sum == 0
        fail_msg: The farm already has tokens. Copy its server.token and agent.token to {{ pullonce_token_dir }}.
        quiet: true

    - name: Generate the tokens
      ansible.builtin.import_tasks: init.yml
      vars:
        pullonce_token_command: init
        pullonce_token_source: "{{ pullonce_token_dir }}"
      when: not ansible_check_mode

- name: Check whether the package is installed
  ansible.builtin.stat:
    path: /usr/bin/p2pctl
    get_checksum: false
  register: pullonce_program
  when: ansible_check_mode

# The remaining tasks need the package and the tokens, which check mode does not provide.
- name: Finish the check of a new host
  when:
    - ansible_check_mode
    - not pullonce_program.stat.exists or (pullonce_token_dir ~ '/server.token') is not file
  block:
    - name: Report the pending setup
      ansible.builtin.debug:
        msg: A real run would add this host to the farm and configure its container engines.
      changed_when: true

    - name: Skip the remaining tasks
      ansible.builtin.meta: end_host # end_role would fail to load before ansible-core 2.18

- name: Write the token
  ansible.builtin.import_tasks: token.yml
  vars:
    pullonce_token_source: "{{ pullonce_token_dir }}"

- name: Install the secret files
  ansible.builtin.include_tasks: secrets.yml
  when: pullonce_secret_files | length > 0

# The default configuration file contains only comments and the token path.
- name: Check for a manually edited configuration
  ansible.builtin.shell: >-
    ! grep -qs '^# Ansible writes' /etc/p2pd/p2pd.yaml &&
    grep -qsv -e '^#' -e '^$' -e '^trust: {token_file: /etc/p2pd/token}$' /etc/p2pd/p2pd.yaml
  register: pullonce_hand_written
  changed_when: false
  failed_when: false
  check_mode: false

- name: Write the configuration
  ansible.builtin.template:
    src: p2pd.yaml.j2
    dest: /etc/p2pd/p2pd.yaml
    owner: root
    group: p2pd
    mode: "0640"
    validate: p2pctl config check %s
    backup: "{{ pullonce_hand_written.rc == 0 }}"
  register: pullonce_config_file

- name: Report where the previous configuration was backed up
  ansible.builtin.debug:
    msg: The previous p2pd.yaml was saved as {{ pullonce_config_file.backup_file }}. Move any settings that you still need to pullonce_config.
  when: pullonce_config_file.backup_file is defined

- name: Complete any upgrade that failed on the old configuration
  ansible.builtin.shell: >-
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' pullonce)" = installed ] || dpkg --configure pullonce
  when: pullonce_format == 'deb'
  register: pullonce_configured
  changed_when: pullonce_configured.stdout != ''

# This is not a handler, because the node must load its configuration before the next task. Using a single task also
# avoids starting p2pd twice on a new host.
- name: Start or restart p2pd
  ansible.builtin.systemd_service:
    name: p2pd
    enabled: true
    state: >-
      {{ 'restarted' if pullonce_config_file is changed or pullonce_token_file is changed
         or pullonce_secrets | default({}) is changed else 'started' }}

- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml
  when: not ansible_check_mode # check mode does not start a stopped node

- name: Manage the users and permissions
  ansible.builtin.include_tasks: users.yml
  when:
    - inventory_hostname == pullonce_first_server
    - pullonce_users | length > 0 or pullonce_permissions is not none

- name: Set up the engines
  ansible.builtin.import_tasks: engines.yml

# This restarts Docker on the first run, and whenever the list of upstreams changes.
- name: Enable the registry proxy for Docker
  ansible.builtin.include_tasks: docker.yml
  vars:
    pullonce_docker_flags: --proxy
  when: pullonce_docker_proxy is not none and pullonce_docker_proxy | bool and 'docker' in pullonce_host_engines

- name: Remove the registry proxy configuration
  ansible.builtin.import_tasks: undo_proxy.yml
  when: pullonce_docker_proxy is not none and not pullonce_docker_proxy | bool

- name: Enable or disable hosted images
  ansible.builtin.include_tasks: hosted.yml
  when: pullonce_hosted is not none

- name: Set up fast start
  ansible.builtin.import_tasks: fast_start.yml
  when: pullonce_fast_start is not none and pullonce_fast_start | bool

- name: Undo fast start
  ansible.builtin.import_tasks: undo_fast_start.yml
  when: pullonce_fast_start is not none and not pullonce_fast_start | bool

- name: Enable or disable p2pengine
  when: pullonce_p2pengine is not none
  block:
    - name: Check whether fast start is enabled
      ansible.builtin.stat:
        path: /etc/systemd/system/containerd.service.d/pullonce.conf
        get_checksum: false
      register: pullonce_drop_in

    # With fast start, containerd depends on p2pengine and starts it automatically.
    - name: Set the state of p2pengine
      when: not pullonce_drop_in.stat.exists
      ansible.builtin.systemd_service:
        name: p2pengine
        enabled: "{{ pullonce_p2pengine | bool }}"
        state: "{{ 'started' if pullonce_p2pengine | bool else 'stopped' }}"
