- name: Gather facts
  ansible.builtin.import_tasks: facts.yml

- name: Check that the architecture is supported
  ansible.builtin.assert:
    that: ansible_facts.architecture in pullonce_package_patterns[pullonce_format]
    fail_msg: Pullonce packages are available only for x86_64 and aarch64.
    quiet: true

- name: Find the packages on the control node
  ansible.builtin.find:
    paths: "{{ pullonce_package_dir }}"
    patterns: "{{ pullonce_package_pattern }}"
  delegate_to: localhost
  become: false
  register: pullonce_packages

- name: Check that a package was found
  ansible.builtin.assert:
    that: pullonce_packages.matched > 0
    fail_msg: "{{ pullonce_package_dir | realpath }} contains no file matching {{ pullonce_package_pattern }}. Build the package, or set pullonce_package_dir."
    quiet: true

- name: Copy the newest package
  ansible.builtin.copy:
    src: "{{ pullonce_newest_package }}"
    dest: "{{ pullonce_package_copy }}"
    mode: "0644"
  register: pullonce_copied

- name: Report the pending installation or upgrade
  ansible.builtin.debug:
    msg: A real run would install {{ pullonce_newest_package | basename }}, unless the host already has this version.
  changed_when: true
  when: pullonce_copy_is_pending

# An upgrade restarts p2pd. If the new release rejects the old configuration, main.yml completes the upgrade after
# writing the new configuration.
- name: Install the .deb
  ansible.builtin.apt:
    deb: "{{ pullonce_package_copy }}"
  when: pullonce_format == 'deb' and not pullonce_copy_is_pending
  register: pullonce_deb
  failed_when: pullonce_deb is failed and 'rejects the configuration' not in pullonce_deb | string

- name: Install the .rpm
  ansible.builtin.dnf:
    name: "{{ pullonce_package_copy }}"
    disable_gpg_check: true # the file comes from the control node and has no signature
  when: pullonce_format == 'rpm' and not pullonce_copy_is_pending
