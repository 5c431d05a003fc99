package upstream

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
	"unicode"

	"github.com/pullonce/pullonce/internal/support/textfile"
)

const (
	helperTimeout = 5 * time.Second
	execTimeout   = 10 * time.Second
	helperPrefix  = "docker-credential-"
	// tokenUser is the user name that a helper returns to indicate that the secret is an identity token.
	tokenUser = "<token>"
)

// Helper returns a CredentialSource that runs a Docker credential helper from $PATH. For example, the name "ecr-login"
// runs docker-credential-ecr-login.
func Helper(name, host string) CredentialSource { return helperSource{name, host} }

type helperSource struct{ name, host string }

// Credentials runs the helper. It returns errNoCredentials if the helper has no credentials for the host.
func (h helperSource) Credentials(ctx context.Context) (Credentials, error) {
	if !isHelperName(h.name) {
		return Credentials{}, fmt.Errorf("credential helper %.100q: invalid name", h.name)
	}

	out, err := runProgram(ctx, helperTimeout, []string{helperPrefix + h.name, "get"}, h.host+"\n")
	if err != nil {
		// Docker's credential helper protocol uses this message to report missing credentials.
		if strings.Contains(strings.ToLower(string(out)), "credentials not found") {
			err = errNoCredentials
		}
		return Credentials{}, fmt.Errorf("credential helper %s: look up %s: %w", h.name, h.host, err)
	}

	var output struct{ Username, Secret string }
	if json.Unmarshal(out, &output) != nil {
		return Credentials{}, fmt.Errorf("credential helper %s: look up %s: the helper returned invalid JSON",
			h.name, h.host)
	}

	creds := Credentials{Username: output.Username, Password: Secret(output.Secret)}
	if output.Username == tokenUser {
		creds = Credentials{IdentityToken: Secret(output.Secret)}
	}
	if creds.isZero() {
		return Credentials{}, fmt.Errorf("credential helper %s: look up %s: %w", h.name, h.host, errNoCredentials)
	}

	return creds, nil
}

// isHelperName reports whether name is a valid helper name. In particular, it must not contain a path separator.
func isHelperName(name string) bool {
	return regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`).MatchString(name)
}

// Exec returns a CredentialSource that runs a program with a 10 s timeout. The program must print one of the following:
//
//   - JSON credentials: {"username":"robot","password":"…"}
//   - a JSON token: {"token":"…"}
//   - a token or password as one line of text
//
// JSON output may include an "expiry" field, such as "2026-01-02T15:04:05Z". A token is used as the password for user.
// If user is empty, the token is sent to the registry as a Bearer token.
func Exec(user string, argv ...string) CredentialSource { return execSource{user, argv} }

type execSource struct {
	user string
	argv []string
}

func (p execSource) Credentials(ctx context.Context) (Credentials, error) {
	if len(p.argv) == 0 {
		return Credentials{}, fmt.Errorf("credential program: no command is configured")
	}

	out, err := runProgram(ctx, execTimeout, p.argv, "")
	if err == nil { // the program may print a file unchanged
		out, err = io.ReadAll(textfile.NewReader(bytes.NewReader(out)))
	}
	if err != nil {
		return Credentials{}, fmt.Errorf("credential program %s: %w", p.argv[0], err)
	}

	creds, err := p.parse(strings.TrimSpace(string(out)))
	if err != nil {
		return Credentials{}, fmt.Errorf("credential program %s: %w", p.argv[0], err)
	}
	return creds, nil
}

// jsonObjectStart distinguishes a JSON object, which may be malformed, from a password that begins with a brace.
var jsonObjectStart = regexp.MustCompile(`^\{\s*["}]`)

// parse parses the program's output. Errors omit the output because it is secret.
func (p execSource) parse(text string) (Credentials, error) {
	if !jsonObjectStart.MatchString(text) {
		return p.fromToken(text)
	}

	var output struct {
		Username, Password, Token string
		Expiry                    time.Time
	}
	if json.Unmarshal([]byte(text), &output) != nil {
		return Credentials{}, errors.New("invalid JSON: " + jsonAdvice)
	}
	if output.Username == "" && output.Token == "" {
		return Credentials{}, errors.New("the JSON object contains neither a username nor a token: " + jsonAdvice)
	}

	creds := Credentials{Username: output.Username, Password: Secret(output.Password)}
	if output.Username == "" {
		var err error
		if creds, err = p.fromToken(output.Token); err != nil {
			return Credentials{}, err
		}
	}

	creds.Expires = output.Expiry
	return creds, nil
}

const jsonAdvice = `print the credentials as {"username":"...","password":"..."}`

func (p execSource) fromToken(token string) (Credentials, error) {
	switch {
	case token == "":
		return Credentials{}, errors.New("the program's output contains neither a username nor a token")
	case strings.ContainsFunc(token, unicode.IsControl):
		return Credentials{}, errors.New("the program's output contains a line break or another control character: " +
			"print only the token or password")
	case p.user != "":
		return Credentials{Username: p.user, Password: Secret(token)}, nil
	case !validToken(token) || strings.HasPrefix(token, "{"):
		return Credentials{}, errors.New("the program's output is neither JSON nor a bearer token, which must be " +
			"ASCII without spaces: if it is a password, set username in the rule")
	}
	return Credentials{Token: Secret(token)}, nil
}

const maxProgramOutput = 128 << 10

// runProgram runs argv and returns its standard output, even after a nonzero exit status. It kills the process group on
// timeout or when ctx is done. Errors omit the output and arguments, which may be secret.
func runProgram(ctx context.Context, timeout time.Duration, argv []string, input string) ([]byte, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("no response within %v", timeout))
	defer cancel()

	out := &limitedBuffer{}
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Stdin = strings.NewReader(input)
	cmd.Stdout = out
	cmd.Env = withoutNodeVariables(cmd.Environ())
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second // in case a child process keeps stdout open

	err := cmd.Run()
	switch {
	case out.full:
		return nil, fmt.Errorf("output exceeds the limit of %d bytes", maxProgramOutput)
	case err != nil && ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case errors.Is(err, exec.ErrWaitDelay): // the program succeeded, but a child process keeps the output open
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		return out.buffer.Bytes(), nil
	}
	return out.buffer.Bytes(), err
}

// withoutNodeVariables removes the P2PD_ environment variables, which may contain the farm's token.
func withoutNodeVariables(environ []string) []string {
	return slices.DeleteFunc(environ, func(variable string) bool { return strings.HasPrefix(variable, "P2PD_") })
}

type limitedBuffer struct {
	buffer bytes.Buffer
	full   bool
}

func (w *limitedBuffer) Write(p []byte) (int, error) {
	if w.buffer.Len()+len(p) > maxProgramOutput {
		w.full = true
		return 0, errors.New("output limit exceeded")
	}
	return w.buffer.Write(p)
}
