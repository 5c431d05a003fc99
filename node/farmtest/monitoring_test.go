package farmtest

import (
	"context"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/test/golden"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// lastPull waits until the most recent pull on target has the given result and layer count, and returns that pull.
// It queries the admin API of the node via.
func lastPull(t *testing.T, f *testfarm.Farm, via, target *testfarm.Node, result string, layers int) pulls.Pull {
	t.Helper()
	var list adminapi.PullList
	f.Eventually("a pull with result "+result, func() bool {
		if list, _ = via.Admin().Pulls(t.Context(), target.ID(), pulls.Query{}, time.Minute); len(list.Pulls) > 0 {
			list, _ = via.Admin().Pulls(t.Context(), target.ID(), pulls.Query{ID: list.Pulls[0].ID}, time.Minute)
		}
		return len(list.Pulls) == 1 && list.Pulls[0].Result == result && len(list.Pulls[0].Layers) == layers
	})
	return list.Pulls[0]
}

// The pull history records the source of each layer, and the bandwidth savings counters survive a restart.
func TestPullStatsReportSourcesAndSavings(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		d := testfarm.PutImage(t, f, 1500, "library/seen", "v1", mib).Layers[0]
		first := f.Owner(oci.MustDigest(d.Digest.String()))
		second := f.Others(first)[0]

		for i, n := range []*testfarm.Node{first, second, second} {
			testfarm.GetManifest(t, n, "library/seen/manifests/v1")
			if err := n.Pull(t.Context(), "library/seen", d.Digest); err != nil {
				t.Fatal(err)
			}

			p := lastPull(t, f, first, n, pulls.OK, 1)
			want := []string{"upstream[]", "peer[" + first.ID() + "]", "disk[]"}[i]
			l := p.Layers[0]
			if p.Image != "docker.io/library/seen:v1" || fmt.Sprint(l.Source, l.Peers) != want || l.Bytes != d.Size {
				t.Errorf("pull %d = %+v; want %d bytes of seen:v1 from %s", i, p, d.Size, want)
			}
		}

		second.Restart()
		f.Eventually("the status to report three layers served and one downloaded", func() bool {
			s, err := second.Admin().Status(t.Context(), 20*time.Second)
			return err == nil && s.Savings.Total.ServedBytes == 3*d.Size && s.Savings.Total.UpstreamBytes/d.Size == 1
		})
	})
}

func TestPullStatsHidePrivateNamesFromAgents(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		for _, n := range f.Nodes {
			f.Eventually("the manifest request to return 4xx", func() bool {
				return n.Request(t.Context(), http.MethodGet, "team/secret/manifests/v1").Status/100 == 4
			})
		}

		if p := lastPull(t, f, agent, server, pulls.Refused, 0); p.Image != "" || p.Error != "" {
			t.Errorf("pull record shown to an agent = %+v; want no image name or error text", p)
		}
		if p := lastPull(t, f, server, agent, pulls.Refused, 0); p.Image != "docker.io/team/secret:v1" {
			t.Errorf("pull record shown to a server = %+v; want it to include the image name", p)
		}
	})
}

// stableMetrics returns the metrics that the alerts, the Grafana dashboard and the guides use.
func stableMetrics(t *testing.T) map[string]bool {
	t.Helper()
	files, err := filepath.Glob("../../docs/*.md")
	testfarm.NoError(t, err)
	files = slices.DeleteFunc(files, func(file string) bool { return filepath.Base(file) == "metrics.md" })
	files = append(files, "../../packaging/prometheus/alerts.yaml", "../../packaging/grafana/pullonce.json")

	used := map[string]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		testfarm.NoError(t, err)
		for _, name := range regexp.MustCompile(`p2pd_\w+`).FindAll(text, -1) {
			used[string(name)] = true
		}
	}
	return used
}

// metricsInSource returns the metric names in the node's source code, mapped to a file that contains each name. The
// Prometheus registry cannot list them, because some collectors do not describe their metrics.
func metricsInSource(t *testing.T) map[string]string {
	t.Helper()
	literal := regexp.MustCompile(`"(p2pd_\w+)"`)
	files := map[string]string{}
	scan := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := os.ReadFile(path)
		for _, m := range literal.FindAllSubmatch(text, -1) {
			files[string(m[1])] = path
		}
		return err
	}

	for _, dir := range []string{"cmd/p2pd", "internal", "node", "registryapi", "ring", "transfer"} {
		testfarm.NoError(t, filepath.WalkDir("../../"+dir, scan))
	}
	return files
}

// The page is generated from a scrape, which omits a labelled metric until it has a series.
func TestReferencePageListsAllMetrics(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		_, scrape := testfarm.ScrapedFarm(t)
		page := []byte("# Metrics\n\n" +
			"Each node exports the following Prometheus metrics, in addition to the standard `go_*` and `process_*`\n" +
			"metrics. To set up scraping and alerts, see [Monitoring](monitoring.md). For terms such as *farm* and\n" +
			"*catalog*, see the [glossary](how-it-works.md#glossary).\n\n" +
			"Metrics marked as stable keep their name, type and labels in patch releases. Before 1.0, a minor\n" +
			"release may change them, and the [changelog](../CHANGELOG.md) will explain how to adapt. Other metrics\n" +
			"may change in any release. The bundled alerts, the Grafana dashboard and the guides use only stable\n" +
			"metrics.\n\n" +
			"<!-- Do not edit. To regenerate this file, run: make generate -->\n\n" +
			"| Name | Type | Labels | Stable | Description |\n" +
			"| --- | --- | --- | --- | --- |\n")

		isStable := stableMetrics(t)
		unlisted := metricsInSource(t)
		label := regexp.MustCompile(`(\w+)="`)
		for _, m := range regexp.MustCompile(`# HELP (p2pd_\w+) (.*)\n# TYPE \w+ (\w+)\n(.*)`).FindAllStringSubmatch(
			scrape(), -1) {
			var labels []string
			for _, l := range label.FindAllStringSubmatch(m[4], -1) {
				labels = append(labels, l[1])
			}
			stable := "no"
			if isStable[m[1]] {
				stable = "yes"
			}
			page = fmt.Appendf(page, "| `%s` | %s | %s | %s | %s |\n",
				m[1], m[3], strings.Join(labels, ", "), stable, m[2])
			delete(unlisted, m[1])
		}

		for name, file := range unlisted {
			t.Errorf("a new node exports no series of %s (%s); want its label values initialized", name, file)
		}
		golden.CheckGenerated(t, "../../docs/metrics.md", string(page))
	})
}

func TestMetricsStaySmallWithManyBlobs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, scrape := testfarm.ScrapedFarm(t)
		n := f.Nodes[0]
		for i := range uint64(1000) {
			testfarm.PullAt(t, "library/many", testfarm.PutBlob(t, f, 150_000+i, 64, "library/many"), n)
		}
		f.Eventually("1,000 blobs to be cached", func() bool { return n.MustStatus().Store.Blobs >= 1000 })

		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: 1})
		ctx, cancel := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		defer clients.Wait()
		defer cancel()
		for i := range uint64(100) {
			d := testfarm.PutBlob(t, f, 160_000+i, 64, "library/many")
			clients.Go(func() {
				for ctx.Err() == nil {
					_ = n.Pull(ctx, "library/many", d) // keep the download active; the result is irrelevant
				}
			})
		}

		var text string
		f.Eventually("100 downloads to be active", func() bool {
			text = scrape()
			return strings.Contains(text, "\np2pd_transfer_fetching_blobs 100\n")
		})
		t.Logf("/metrics size with 1,000 cached blobs and 100 active downloads: %.1f KiB", float64(len(text))/1024)
		if len(text) >= 100<<10 {
			t.Errorf("/metrics has %d bytes; want less than 100 KiB", len(text))
		}
	})
}

func TestNodeStatusReportsRole(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})

		for i, want := range []bool{true, false} {
			if got := f.Nodes[i].MustStatus().Server; got != want {
				t.Errorf("node %d: Status.Server = %v; want %v", i, got, want)
			}
		}
	})
}
