package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/term"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

func newUser(a *app) *cobra.Command {
	return newGroup("user", "Manage the farm's users and their permissions",
		`Once the farm has a user, only logged-in users can pull, push and delete hosted images. To
change this, use p2pctl user permissions. Until then, any client can pull, and pushes are
accepted only if the farm consists of a single node or if hosted.anonymous_writes is set.
Users and permissions apply to the whole farm.

Run these commands on a server.`,
		newUserAdd(a), newUserPasswd(a), newUserExpire(a), newUserRemove(a), newUserList(a), newUserImport(a),
		newUserPermissions(a))
}

const passwordHelp = `The command prompts for the password. If stdin is not a terminal, the command reads the
password from the first line of stdin. Only a hash of the password is sent to the node.`

func newUserAdd(a *app) *cobra.Command {
	var opts adminapi.UserOptions
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Add a user",
		Long:  "p2pctl user add adds a user.\n\n" + passwordHelp,
		Args:  cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			return a.setPassword(ctx, args[0], true, opts)
		}),
	}
	cmd.Flags().Var((*lifetime)(&opts.Expires), "expires", "let the account expire after this time, such as 168h")
	return cmd
}

func newUserPasswd(a *app) *cobra.Command {
	var opts adminapi.UserOptions
	cmd := &cobra.Command{
		Use:   "passwd NAME",
		Short: "Change a user's password",
		Long: "p2pctl user passwd changes a user's password. Without --keep-old, the old password ends\n" +
			"immediately, although agents may accept it for pulls for up to two more minutes.\n\n" + passwordHelp,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			return a.setPassword(ctx, args[0], false, opts)
		}),
	}
	cmd.Flags().Var((*lifetime)(&opts.KeepOld), "keep-old", "also accept the old password this long, at most 720h")
	return cmd
}

// setPassword prompts for a user's password, stores its hash, and prints the list of users. If isNew is set, it creates
// the user and fails if the user already exists. Otherwise, the user must exist.
func (a *app) setPassword(ctx context.Context, name string, isNew bool, opts adminapi.UserOptions) error {
	// The name is sent as part of an htpasswd line, in which it would identify another user or none.
	if name != strings.TrimSpace(name) || strings.HasPrefix(name, "#") || strings.ContainsAny(name, ":\n") {
		return usageError("invalid user name %q: it must not contain a colon or a line break, start with #, "+
			"or start or end with a space", name)
	}

	list, err := a.client.Users(ctx, a.queryTimeout())
	if err != nil {
		return err
	}
	switch exists := slices.Contains(list.Users, name); {
	case exists && isNew:
		return fmt.Errorf("user %s already exists: use p2pctl user passwd %[1]s to change the password", name)
	case !exists && !isNew:
		return fmt.Errorf("there is no user %s: run p2pctl user ls to list all users", name)
	}

	password, err := a.readPassword(os.Stdin)
	if err != nil {
		return err
	}

	if auth.HasControl(password) {
		return errors.New("the password contains a tab or another control character, which clients cannot send")
	}

	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
	if err != nil {
		return fmt.Errorf("password: %w", err)
	}

	return a.setUsers(ctx, []byte(name+":"+string(hash)+"\n"), opts)
}

// setUsers stores the users in htpasswd and prints the list of users. It tells the operator if this has turned on
// access control, or if existing rules apply to a new user.
func (a *app) setUsers(ctx context.Context, htpasswd []byte, opts adminapi.UserOptions) error {
	before, err := a.client.Permissions(ctx, a.queryTimeout())
	if err != nil {
		return err
	}

	list, err := a.client.SetUsersWith(ctx, htpasswd, opts)
	if err == nil && before.Permissions == "" {
		a.inform("from now on, pulls and pushes of hosted images need a login, and every user can overwrite " +
			"and delete every image; to change this, see p2pctl user permissions --help")
	}
	for _, name := range before.UnknownUsers {
		if slices.Contains(list.Users, name) {
			a.inform("the existing rules already grant permissions to %s; see p2pctl user permissions", name)
		}
	}
	return a.printUsers(list, err)
}

// readPassword reads a password from in. If in is a terminal, it prompts twice with echo disabled. Otherwise, it reads
// the first line.
func (a *app) readPassword(in *os.File) (string, error) {
	if !term.IsTerminal(int(in.Fd())) {
		text, err := bufio.NewReader(textfile.NewReader(in)).ReadString('\n')
		if err != nil && !errors.Is(err, io.EOF) {
			return "", fmt.Errorf("read the password: %w", err)
		}

		text = strings.TrimRight(text, "\r\n")
		if text == "" {
			return "", errors.New("no password on stdin")
		}
		return text, nil
	}

	var entries [2]string
	for i, prompt := range []string{"Password: ", "Confirm password: "} {
		_, _ = io.WriteString(a.stderr, prompt)
		entry, err := term.ReadPassword(int(in.Fd()))
		_, _ = io.WriteString(a.stderr, "\n")
		if err != nil {
			return "", fmt.Errorf("read the password: %w", err)
		}
		entries[i] = string(entry)
	}

	if entries[0] == "" || entries[0] != entries[1] {
		return "", errors.New("the password is empty, or the two entries do not match")
	}
	return entries[0], nil
}

func newUserRemove(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove a user",
		Args:  cobra.ExactArgs(1),
		Long: `p2pctl user rm removes a user. The user loses write access immediately, but nodes may accept
the credentials for pulls for up to two more minutes. The command also removes the name from
the access rules, so that a new account with that name inherits no permissions.

Removing the last user does not turn off access control. To do so, run
p2pctl user permissions --remove.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			return a.printUsers(a.client.RemoveUser(ctx, args[0]))
		}),
	}
}

func newUserList(a *app) *cobra.Command {
	node := ""
	cmd := &cobra.Command{
		Use:   "ls",
		Short: "List all users",
		Args:  cobra.NoArgs,
		Long: `p2pctl user ls lists all users, with their expiry and the day of their last login. While an old
password is valid, it also shows the hosts through which that password has been used.

With --node, it lists only the names of those who have logged in through that node in the last
30 days. An attacker who has compromised that host may know their passwords. Users who log in
through an external token service are not listed.`,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.printUsers(a.listUsers(ctx, node)) }),
	}

	cmd.Flags().StringVar(&node, "node", "", "list only users who have logged in through the node with this name or ID")
	return cmd
}

// listUsers returns the users who have logged in through the given node, or all users if node is "". It returns an
// error for an unknown node, because an empty list would wrongly suggest that no passwords were exposed.
func (a *app) listUsers(ctx context.Context, node string) (adminapi.UserList, error) {
	if node == "" {
		return a.client.Users(ctx, a.queryTimeout())
	}

	id, err := a.resolveNode(ctx, node)
	if err != nil {
		return adminapi.UserList{}, err
	}

	list, err := a.client.UsersThrough(ctx, id, a.queryTimeout())
	if err != nil || len(list.Users) > 0 || token.IsNodeID(id) { // trust a full ID, as revoked nodes are not listed
		return list, err
	}

	hosts, err := a.client.Hosts(ctx, a.queryTimeout())
	listed := slices.ContainsFunc(hosts.Hosts, func(m member.Member) bool { return m.ID == id })
	if err == nil && !listed {
		return list, fmt.Errorf("unknown host %s: run p2pctl node ls to list all hosts", node)
	}
	return list, err
}

func newUserImport(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "import FILE",
		Short: "Import users from an htpasswd file, or from stdin if FILE is -",
		Args:  cobra.ExactArgs(1),
		Long: `p2pctl user import adds all users in a file written by htpasswd -B. It replaces the
passwords of existing users, and keeps users who are not in the file.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			lines, err := readInput(args[0])
			if err != nil {
				return err
			}
			return a.setUsers(ctx, lines, adminapi.UserOptions{})
		}),
	}
}

func newUserPermissions(a *app) *cobra.Command {
	remove := false
	cmd := &cobra.Command{
		Use:   "permissions [FILE]",
		Short: "Show user permissions, or set them from FILE (- for stdin)",
		Long: `p2pctl user permissions prints the YAML document that defines user permissions.
With FILE, it replaces that document:

  rules:                                  # each pattern starts with a registry name
  - {match: farm.internal/team/*, who: [alice, ci], allow: [read, write]}
  - {match: farm.internal/team/*, who: "*", allow: read}           # all users
  - {match: farm.internal/public/*, who: anonymous, allow: read}   # any client
  - {match: docker.io/team/*, who: ci, allow: deploy}              # warm and pin
  token:                                  # optional: an external token service
    realm: https://auth.example.com/token
    service: farm
    issuer: auth.example.com
    keys: |                               # public keys or certificates in PEM form, or a JWKS
      -----BEGIN PUBLIC KEY-----

Without rules, every user can read, write and delete, and anonymous clients have no access. With
rules, only the rules grant access. Rules that grant only the "deploy" permission do not count.`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.userPermissions(ctx, args, remove) }),
	}

	cmd.Flags().BoolVar(&remove, "remove", false,
		"turn off access control; the hosted.anonymous_writes setting then determines who can push")
	return cmd
}

// userPermissions prints the YAML document that defines user permissions. Before printing, it replaces the document if
// args specifies a file, or deletes it if remove is set. Deleting the document disables access control.
func (a *app) userPermissions(ctx context.Context, args []string, remove bool) error {
	var permissions adminapi.Permissions
	var err error
	switch {
	case remove && len(args) > 0:
		return usageError("specify a file or --remove, not both")
	case remove:
		permissions, err = a.client.SetPermissions(ctx, nil)
	case len(args) > 0:
		var document []byte
		if document, err = readInput(args[0]); err != nil {
			return err
		}
		if len(document) == 0 {
			return fmt.Errorf("%s is empty: use --remove to turn off access control", args[0])
		}
		permissions, err = a.client.SetPermissions(ctx, document)
	default:
		permissions, err = a.client.Permissions(ctx, a.queryTimeout())
	}
	if err != nil {
		return err
	}

	for _, name := range permissions.UnknownUsers {
		a.inform("warning: the rules name %s, who has no account; check the spelling, or add the user", name)
	}
	if permissions.Permissions == "" {
		return a.print(permissions,
			"# no access control: any client can pull, and hosted.anonymous_writes decides who may push\n")
	}
	return a.print(permissions, permissions.Permissions)
}

// readInput returns the content of a file, or of stdin if file is "-".
func readInput(file string) ([]byte, error) {
	if file == "-" {
		return io.ReadAll(textfile.NewReader(os.Stdin))
	}
	return textfile.Read(file)
}

func (a *app) printUsers(list adminapi.UserList, err error) error {
	if err != nil {
		return err
	}
	if len(list.Accounts) > 0 {
		return a.print(list, accountTable(list.Accounts, time.Now()))
	}

	var out strings.Builder
	for _, name := range list.Users {
		out.WriteString(printable(name) + "\n")
	}
	return a.print(list, cmp.Or(out.String(), "no users\n"))
}
