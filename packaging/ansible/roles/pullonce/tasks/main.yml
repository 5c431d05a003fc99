- name: Check Ansible's configuration
  ansible.builtin.import_tasks: guard.yml

- name: Require servers
  ansible.builtin.assert:
    that: groups.pullonce_servers | default([]) | length > 0
    fail_msg: The inventory needs the group pullonce_servers, best with three hosts.
    quiet: true

- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Make the tokens of a new farm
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
    - name: Require the tokens of an existing farm
      ansible.builtin.assert:
        that: pullonce_server_tokens.results | map(attribute='stat.size', default=0) | sum == 0
        fail_msg: The farm has tokens already. Put its server.token and agent.token into {{ pullonce_token_dir }}.
        quiet: true

    - name: Make the tokens
      ansible.builtin.import_tasks: init.yml
      vars:
        pullonce_token_source: "{{ pullonce_token_dir }}"

- name: Write the token
  ansible.builtin.import_tasks: token.yml
  vars:
    pullonce_token_source: "{{ pullonce_token_dir }}"

# The package's file has only comments and the token's path.
- name: Look for a hand-written configuration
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

- name: Name the backup of the hand-written configuration
  ansible.builtin.debug:
    msg: The earlier p2pd.yaml is now {{ pullonce_config_file.backup_file }}. Move the settings that you need to pullonce_config.
  when: pullonce_config_file.backup_file is defined

- name: Finish an upgrade that has rejected the old configuration
  ansible.builtin.shell: >-
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' pullonce)" = installed ] || dpkg --configure pullonce
  when: pullonce_format == 'deb'
  register: pullonce_configured
  changed_when: pullonce_configured.stdout != ''

# No handler: the node must have its configuration before the next task, and one task saves a new host a second start.
- name: Run p2pd with this configuration
  ansible.builtin.systemd_service:
    name: p2pd
    enabled: true
    state: "{{ 'restarted' if pullonce_config_file is changed or pullonce_token_file is changed else 'started' }}"

- name: Wait for the node
  ansible.builtin.import_tasks: ready.yml

- name: Set up the engines
  ansible.builtin.import_tasks: engines.yml

# It restarts Docker the first time, and when the list of upstreams has changed.
- name: Turn Docker's proxy on
  ansible.builtin.command: p2pctl setup docker --proxy --yes -o json
  when: pullonce_docker_proxy is not none and pullonce_docker_proxy | bool and 'docker' in pullonce_host_engines
  register: pullonce_setup
  changed_when: pullonce_setup.rc == 0 and (pullonce_setup.stdout | from_json).changed

- name: Undo Docker's proxy
  ansible.builtin.import_tasks: undo_proxy.yml
  when: pullonce_docker_proxy is not none and not pullonce_docker_proxy | bool

- name: Set up fast start
  ansible.builtin.import_tasks: fast_start.yml
  when: pullonce_fast_start is not none and pullonce_fast_start | bool

- name: Undo fast start
  ansible.builtin.import_tasks: undo_fast_start.yml
  when: pullonce_fast_start is not none and not pullonce_fast_start | bool

- name: Turn p2pengine on or off
  when: pullonce_p2pengine is not none
  block:
    - name: Look for fast start
      ansible.builtin.stat:
        path: /etc/systemd/system/containerd.service.d/pullonce.conf
        get_checksum: false
      register: pullonce_drop_in

    # With fast start, containerd starts p2pengine, and needs it.
    - name: Set the state of p2pengine
      when: not pullonce_drop_in.stat.exists
      ansible.builtin.systemd_service:
        name: p2pengine
        enabled: "{{ pullonce_p2pengine | bool }}"
        state: "{{ 'started' if pullonce_p2pengine | bool else 'stopped' }}"
