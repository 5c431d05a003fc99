package main

import (
	"fmt"
	"os"
	"regexp"

	"go.yaml.in/yaml/v4"
)

const chartDir = "packaging/helm/pullonce"

// A chart holds the version fields of Chart.yaml. AppVersion is the image tag that the chart installs.
type chart struct {
	Version    string `yaml:"version"`
	AppVersion string `yaml:"appVersion"`
}

func readChart() (c chart, err error) {
	text, err := os.ReadFile(chartDir + "/Chart.yaml")
	if err != nil {
		return c, err
	}
	return c, yaml.Unmarshal(text, &c)
}

// releaseTag matches release tags such as v1.2.0. It does not match development versions such as v1.2.0-3-gabc1234.
var releaseTag = regexp.MustCompile(`^v(\d+\.\d+\.\d+(-(alpha|beta|rc)\.?\d+)?)$`)

// check returns an error if version is a release tag, such as v1.2.0, and Chart.yaml specifies a different version.
func (c chart) check(version string) error {
	tag := releaseTag.FindStringSubmatch(version)
	if tag == nil || c == (chart{tag[1], tag[1]}) {
		return nil
	}
	return fmt.Errorf("set version and appVersion in %s/Chart.yaml to %s before you tag %s", chartDir, tag[1], version)
}

// writeChart writes the Helm chart archive. It does not use "helm package", which would embed the checkout's file
// timestamps and make the archive non-reproducible.
func (r *release) writeChart() error {
	c, err := readChart()
	if err != nil {
		return err
	}
	if err := c.check(r.version); err != nil {
		return err
	}

	files, err := readTree(chartDir, "pullonce/", 0o644)
	if err != nil {
		return err
	}
	return r.write("pullonce-"+c.Version+".tgz", compress(archive(files, r.date)))
}
