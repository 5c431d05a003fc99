package imageapi

import (
	"fmt"
	"strings"
)

// DeploymentHeader is the HTTP header that carries Request.Deployment. It is not part of the body, because earlier
// releases reject unknown fields.
const DeploymentHeader = "Pullonce-Deployment"

// maxKeyBytes limits Deployment.Key.
const maxKeyBytes = 64

// A Deployment connects a Warm request to the requests that follow it. The zero value means that no report follows.
type Deployment struct {
	Key      string // a random text that the client chooses
	Rollback bool
}

// String returns the value of DeploymentHeader: "warm KEY", "rollback KEY", or "" for the zero value.
func (d Deployment) String() string {
	switch {
	case d.Key == "":
		return ""
	case d.Rollback:
		return "rollback " + d.Key
	}
	return "warm " + d.Key
}

// ParseDeployment is the inverse of Deployment.String. It returns ErrInvalid for any other text.
func ParseDeployment(text string) (Deployment, error) {
	action, key, _ := strings.Cut(text, " ")
	d := Deployment{Key: key, Rollback: action == "rollback"}
	if d.String() != text || len(key) > maxKeyBytes {
		return Deployment{}, fmt.Errorf("%w %s header: expected `warm KEY` or `rollback KEY`, with a key of at most "+
			"%d bytes", ErrInvalid, DeploymentHeader, maxKeyBytes)
	}
	return d, nil
}

// An Outcome is a client's report on its deployment.
type Outcome struct {
	// Result is "succeeded", "degraded" or "failed". Until then, the client must report "running" every 15 seconds.
	Result string `json:"result"`
	Reason string `json:"reason,omitempty"`
	// Ready of the Counted hosts have the images.
	Ready   int `json:"ready,omitempty"`
	Counted int `json:"counted,omitempty"`
}
