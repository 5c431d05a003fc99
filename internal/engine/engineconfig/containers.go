package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v4"
)

// ContainerPort is the port that PlanContainers opens for containers.
const ContainerPort = "5020"

// containersLine is the p2pd.yaml line that makes the node reachable from containers. It uses a dotted key to avoid
// conflicting with an existing "registry" section.
const containersLine = "registry.container_port: " + ContainerPort + " # p2pctl setup --containers\n"

// containerPortKey matches a line that enables the container port.
var containerPortKey = regexp.MustCompile(`(?m)^[^#\n]*container_port"?: *"?[1-9]`)

// PlanContainers returns the configuration change that makes the node reachable from local containers.
func PlanContainers(path string) (Change, error) {
	c, err := edit(path, func(text string) (string, error) {
		text = strings.Replace(text, containersLine, "", 1)
		if text != "" && !strings.HasSuffix(text, "\n") {
			text += "\n"
		}
		text += containersLine

		if yaml.Load([]byte(text), new(map[string]any)) != nil {
			return "", errors.New("cannot edit this file automatically: set registry.container_port manually")
		}
		return text, nil
	})

	if err == nil && !c.Before.Exists {
		return c, fmt.Errorf("%s does not exist: set registry.container_port in the node's configuration", path)
	}
	return c, err
}

// PlanContainersUndo returns the change that removes the line added by PlanContainers.
func PlanContainersUndo(path string) (Change, error) {
	c, err := edit(path, func(text string) (string, error) {
		text = strings.Replace(text, containersLine, "", 1)
		if containerPortKey.MatchString(text) {
			return "",
				errors.New("registry.container_port was set manually or by the Ansible role: " +
					"remove it from this file or from the role's variables, then restart p2pd")
		}
		return text, nil
	})

	c.After.Exists = c.Before.Exists
	return c, err
}

// WriteNodeConfig writes c to the node's configuration file, unless c changes nothing. It does not restart the node.
func WriteNodeConfig(c Change) error {
	_, err := writeAll([]Change{c})
	return err
}

// ApplyToNode writes c to the node's configuration file, restarts the node if it is running, and calls check. If the
// restart or the check fails, it restores the file and restarts the node again.
func ApplyToNode(ctx context.Context, c Change, check func(context.Context) error) error {
	if err := WriteNodeConfig(c); err != nil {
		return err
	}

	_, err := output(ctx, "systemctl", "try-restart", "p2pd")
	if err == nil {
		err = check(ctx)
	}
	if err == nil {
		return nil
	}

	if _, failed := writeAll(reversed([]Change{c})); failed != nil {
		return fmt.Errorf("%w; the original file could not be restored: %w", err, failed)
	}
	if _, failed := output(context.WithoutCancel(ctx), "systemctl", "restart", "p2pd"); failed != nil {
		return fmt.Errorf("%w; the original file was restored, but p2pd could not be restarted: %w", err, failed)
	}
	return fmt.Errorf("%w; the original file was restored; see journalctl -u p2pd", err)
}
