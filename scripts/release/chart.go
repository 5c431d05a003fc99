package main

import (
	"os"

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

// writeChart writes the Helm chart archive. It does not use "helm package", which would embed the checkout's file
// timestamps and make the archive non-reproducible.
func (r *release) writeChart() error {
	c, err := readChart()
	if err != nil {
		return err
	}

	files, err := readTree(chartDir, "pullonce/", 0o644)
	if err != nil {
		return err
	}
	return r.write("pullonce-"+c.Version+".tgz", compress(archive(files, r.date)))
}
