package main

import (
	"fmt"
	"os"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

// Environment variables for connecting to a server over HTTPS. There are no equivalent flags, because command lines are
// visible to other users on the host.
const (
	caFileEnv       = "P2PCTL_CA_FILE"
	userEnv         = "P2PCTL_USER"
	passwordEnv     = "P2PCTL_PASSWORD"
	passwordFileEnv = "P2PCTL_PASSWORD_FILE"
)

// clientFor returns a client for the node at address. For HTTPS, it takes the farm's CA and the credentials from the
// environment.
func clientFor(address string) (*adminclient.Client, error) {
	if !strings.HasPrefix(address, "https://") {
		return adminclient.New(address)
	}

	creds := adminclient.Credentials{User: os.Getenv(userEnv), Password: os.Getenv(passwordEnv)}
	if path := os.Getenv(passwordFileEnv); path != "" {
		raw, err := textfile.Read(path)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", passwordFileEnv, err)
		}
		creds.Password = strings.TrimRight(string(raw), "\r\n")
	}

	caFile := os.Getenv(caFileEnv)
	if caFile == "" || creds.User == "" || creds.Password == "" {
		return nil, fmt.Errorf("to connect to an https address, set the environment variables %s and %s, and "+
			"provide the password with either %s or %s",
			caFileEnv, userEnv, passwordEnv, passwordFileEnv)
	}

	ca, err := textfile.Read(caFile)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", caFileEnv, err)
	}
	return adminclient.NewForDeployer(address, ca, creds)
}
