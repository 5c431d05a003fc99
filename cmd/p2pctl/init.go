package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// Names of the files that p2pctl init --dir writes.
const serverTokenFile, agentTokenFile = "server.token", "agent.token"

// farmTokens is the JSON output of p2pctl init.
type farmTokens struct {
	adminapi.Document
	ServerToken string `json:"server_token"`
	AgentToken  string `json:"agent_token"`
}

func newInit(a *app) *cobra.Command {
	dir := ""
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Generate the server token and an agent token for a new farm",
		Long: `p2pctl init generates the server token and an agent token for a new farm. It does not need
or affect a running p2pd. Run it once, on any machine.

It then prints the p2pctl join commands for servers and for agents. Anyone with the server
token controls the farm, so in a large farm give it to only three or five hosts, and give
the agent token to all others.

With --dir, the tokens are written to server.token and agent.token in that directory.
Existing files are kept, so it is safe to run the command repeatedly from a script.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(context.Context, []string) error {
			if dir != "" {
				return a.initDirectory(dir)
			}
			secret := token.NewSecret()
			return a.printTokens(secret.ServerToken(), secret.NewAgentToken(time.Time{}), "")
		}),
	}

	cmd.Flags().StringVar(&dir, "dir", "", "write the tokens to files in this directory, keeping any existing files")
	return cmd
}

// initDirectory creates the token files that are missing in dir, and prints their paths.
func (a *app) initDirectory(dir string) error {
	fresh := token.NewSecret().ServerToken()
	server, agent, err := loadOrCreateTokens(dir, fresh)
	if err != nil {
		return err
	}

	if err := a.printTokens(server, agent, dir); err != nil {
		return err
	}

	// After a compromise, an operator could otherwise mistake the compromised tokens for new tokens.
	if server.Farm() != fresh.Farm() {
		a.inform("warning: kept the existing tokens in %s; to create new tokens, use an empty directory", dir)
	}
	return nil
}

// loadOrCreateTokens returns the tokens in dir, and checks that both belong to the same farm. It creates any missing
// file, and uses fresh if there is no server token.
func loadOrCreateTokens(dir string, fresh token.Token) (server, agent token.Token, err error) {
	if err := atomicfile.MkdirAll(dir, 0o700); err != nil {
		return server, agent, err
	}

	serverPath := filepath.Join(dir, serverTokenFile)
	agentPath := filepath.Join(dir, agentTokenFile)
	if filestat.Exists(agentPath) && !filestat.Exists(serverPath) {
		return server, agent, fmt.Errorf(
			"%s exists, but the matching %s is missing: restore the missing file, or use another directory",
			agentPath, serverTokenFile)
	}

	server, err = loadOrCreateToken(serverPath, fresh)
	if err != nil {
		return server, agent, err
	}
	if !server.IsServer() {
		return server, agent, fmt.Errorf("%s does not contain a server token", serverPath)
	}

	agent, err = loadOrCreateToken(agentPath, server.Secret().NewAgentToken(time.Time{}))
	if err != nil {
		return server, agent, err
	}
	if agent.IsServer() || agent.Farm() != server.Farm() {
		return server, agent, fmt.Errorf(
			"%s is not an agent token for the same farm as %s: delete it and run the command again",
			agentPath, serverPath)
	}

	return server, agent, nil
}

// loadOrCreateToken returns the token stored at path. If the file does not exist, it is created with the supplied
// token. Creation is atomic, so concurrent runs all get the same token.
func loadOrCreateToken(path string, fresh token.Token) (token.Token, error) {
	if !filestat.Exists(path) {
		temp, err := os.CreateTemp(filepath.Dir(path), ".token") // CreateTemp uses mode 0600
		if err != nil {
			return token.Token{}, err
		}
		defer func() { _ = os.Remove(temp.Name()) }()

		_, err = temp.WriteString(fresh.Text() + "\n")
		if err := errors.Join(err, temp.Sync(), temp.Close()); err != nil {
			return token.Token{}, err
		}

		if err := os.Link(temp.Name(), path); err != nil && !errors.Is(err, fs.ErrExist) {
			return token.Token{}, err
		}
	}

	if err := atomicfile.SyncDir(filepath.Dir(path)); err != nil {
		return token.Token{}, err
	}

	text, err := readTrustedFile(path)
	if err != nil {
		return token.Token{}, err
	}

	kept, err := token.Parse(string(text))
	if err != nil {
		return token.Token{}, fmt.Errorf("%s: %w", path, err)
	}
	return kept, nil
}

// readTrustedFile reads a file only if it is owned by the current user, root, or the user who ran sudo. A file with any
// other owner could have been planted by an attacker with write access to the directory. Symbolic links are rejected
// too, because they could point to a file whose contents the attacker knows.
func readTrustedFile(path string) ([]byte, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
	if errors.Is(err, syscall.ELOOP) {
		return nil, fmt.Errorf("%s is a symbolic link, which another user may have planted: use a regular file", path)
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()

	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	owner := int(info.Sys().(*syscall.Stat_t).Uid)
	if owner != 0 && owner != os.Geteuid() && strconv.Itoa(owner) != os.Getenv("SUDO_UID") {
		return nil, fmt.Errorf(
			"%s belongs to another user, who could use it to take control of the farm: use your own directory", path)
	}

	return io.ReadAll(f)
}

// printTokens prints the server and agent tokens. If dir is set, the text output shows their file paths instead, to
// keep the tokens out of logs.
func (a *app) printTokens(server, agent token.Token, dir string) error {
	serverPath := filepath.Join(dir, serverTokenFile)
	agentPath := filepath.Join(dir, agentTokenFile)
	shownServer, shownAgent := serverPath, agentPath
	prepare := "Copy one of these files to each host."
	if dir == "" {
		shownServer, shownAgent = server.Text(), agent.Text()
		prepare = "On each host, save one of these tokens as " + serverPath + " or " + agentPath + "."
	}

	text := fmt.Sprintf(`server token: %s
agent token:  %s

%s
Choose three servers, and use their addresses as HOST1, HOST2 and HOST3. On each server, run:
  sudo p2pctl join HOST1 HOST2 HOST3 --server --token-file %s
On all other hosts, run:
  sudo p2pctl join HOST1 HOST2 HOST3 --token-file %s

Anyone with the server token controls the farm. Keep a copy in a safe place.
`, shownServer, shownAgent, prepare, shellWord(serverPath), shellWord(agentPath))
	return a.print(farmTokens{header, server.Text(), agent.Text()}, text)
}

var plainPath = regexp.MustCompile(`^[\w./-]+$`)

// shellWord quotes path for a shell, if necessary.
func shellWord(path string) string {
	if plainPath.MatchString(path) {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}
