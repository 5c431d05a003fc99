package engineconfig

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// hostFiles maps paths to file contents, or to one of the special values denied and brokenLink.
type hostFiles map[string]string

const denied, brokenLink = "(denied)", "(link)"

func (h hostFiles) with(path, text string) hostFiles {
	h = maps.Clone(h)
	h[path] = text
	return h
}

func (h hostFiles) fs() fs.FS {
	files := fstest.MapFS{}
	for path, text := range h {
		files[path] = &fstest.MapFile{Data: []byte(text)}
		if text == brokenLink {
			files[path].Mode = fs.ModeSymlink
		}
	}
	return restrictedFS{files, h}
}

// restrictedFS enforces the value denied for a file or a directory. File modes would have no effect on root.
type restrictedFS struct {
	fs.ReadLinkFS
	files hostFiles
}

func (r restrictedFS) Open(path string) (fs.File, error) {
	if r.files[path] == denied || r.files[filepath.Dir(path)] == denied {
		return nil, fs.ErrPermission
	}
	return r.ReadLinkFS.Open(path)
}

func (r restrictedFS) Lstat(path string) (fs.FileInfo, error) {
	if r.files[filepath.Dir(path)] == denied {
		return nil, fs.ErrPermission
	}
	return r.ReadLinkFS.Lstat(path)
}

var surveyed = Mirror{Address: "127.0.0.1:5000", Upstreams: []string{"docker.io", "quay.io"}}

// afterSetup returns the files that setup writes for an engine, and a file that shows that the engine is present.
func afterSetup(t *testing.T, engine, marker string) hostFiles {
	t.Helper()
	root := t.TempDir()
	e := Engines()[slices.IndexFunc(Engines(), func(e Engine) bool { return e.Name == engine })]
	files := hostFiles{marker: "", e.recordPath()[1:]: ""}
	e.Dir = root + e.Dir
	e.queryDocker = func(context.Context, Engine) (dockerInfo, error) { return dockerInfo{}, nil }

	changes, err := e.Plan(t.Context(), surveyed)
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range changes {
		files[strings.TrimPrefix(c.Path, root+"/")] = strings.ReplaceAll(c.After.Text, root, "")
	}
	return files
}

// summarize lists each engine with its coverage of docker.io and quay.io, followed by the survey's conclusions.
func summarize(s Survey) string {
	var words []string
	addIf := func(condition bool, word string) {
		if condition {
			words = append(words, word)
		}
	}

	for _, engine := range slices.Sorted(maps.Keys(s.Engines)) {
		words = append(words, engine)
		for _, registry := range surveyed.Upstreams {
			c := s.Engines[engine]
			addIf(slices.Contains(c.All, registry), "all")
			addIf(slices.Contains(c.PublicOnly, registry), "public")
			addIf(slices.Contains(c.None, registry), "none")
			addIf(slices.Contains(c.Unknown, registry), "?")
		}
	}

	addIf(s.HasLostMirror(nil), "lost")
	addIf(!s.HasLostMirror(nil) && s.HasLostMirror([]string{"quay.io"}), "lost-if-pinned")
	addIf(!s.HasLostMirror(nil) && s.IsUnconfigured(), "unconfigured")
	addIf(s.ProxyProblem != "", "proxy-problem")
	addIf(s.OverrideProblem != "", "override")
	return strings.Join(words, " ")
}

type surveyCases map[string]struct {
	files hostFiles
	want  string
}

func (cases surveyCases) check(t *testing.T, survey func(fs.FS, Mirror) Survey) {
	t.Helper()
	for name, c := range cases {
		if got := summarize(survey(c.files.fs(), surveyed)); got != c.want {
			t.Errorf("%s: survey = %q; want %q", name, got, c.want)
		}
	}
}

const toNode, toOther = "[host.'http://localhost:5000']\n", "[host.'https://mirror.test:5000']\n"

func TestSurveyDocker(t *testing.T) {
	const daemon, certs = "etc/docker/daemon.json", "etc/docker/certs.d/"
	const first = `{"registry-mirrors": ["http://127.0.0.1:5000/"]}`
	const second = `{"registry-mirrors": ["http://10.0.0.5:5000", "http://127.0.0.1:5000"]}`
	const insecure = `{"insecure-registries": ["127.0.0.1:5000"]}`
	bare := hostFiles{"run/docker.sock": "", "run/containerd/containerd.sock": "", "etc/docker/key.json": denied}
	setUp := afterSetup(t, "docker", "run/docker.sock")
	proxy := setUp.with(proxyDropInPath[1:], "").with(proxiedListPath[1:], "docker.io\nquay.io\n")
	stopped := hostFiles{"usr/bin/dockerd": "", "run/containerd/containerd.sock": "", "etc/docker/" + recordFile: ""}

	surveyCases{
		"stopped":            {stopped, ""},
		"podman-docker":      {hostFiles{"run/docker.sock": brokenLink}, ""},
		"bare":               {bare, "docker none none unconfigured"},
		"manual":             {bare.with(daemon, first), "docker public none"},
		"only hosts.toml":    {bare.with(certs+"docker.io/hosts.toml", toNode), "docker none none"},
		"snap":               {bare.with(snapDaemonFile[1:], first), "docker public none"},
		"insecure":           {bare.with(daemon, insecure), "docker none none unconfigured"},
		"unreadable":         {bare.with(daemon, denied), "docker ? none"},
		"setup":              {setUp, "docker public none"},
		"unused Podman":      {setUp.with("usr/bin/podman", ""), "docker public none podman none none"},
		"hosts file":         {setUp.with(certs+"quay.io/hosts.toml", toNode), "docker public public"},
		"other host":         {setUp.with(certs+"docker.io/hosts.toml", toOther), "docker none none lost"},
		"overwritten":        {setUp.with(daemon, "{}"), "docker none none lost"},
		"second mirror":      {setUp.with(daemon, second), "docker none none lost"},
		"invalid":            {setUp.with(daemon, "{"), "docker ? none"},
		"proxy":              {proxy, "docker all all"},
		"proxy only":         {proxy.with(daemon, "{}"), "docker all all"},
		"proxy for one":      {proxy.with(proxiedListPath[1:], "docker.io\n"), "docker all none"},
		"proxy after mirror": {proxy.with(daemon, second), "docker none all lost"},
		"proxy and own host": {proxy.with(certs+"quay.io/hosts.toml", "[host.'https://quay.io']"), "docker all all"},
		"proxy without list": {setUp.with(proxyDropInPath[1:], ""), "docker ? ?"},
		"proxy overridden":   {proxy.with(overridesPath, "1\n"), "docker public none proxy-problem"},
		"proxy stopped":      {proxy.with(stoppedPath, ""), "docker all all proxy-problem"},
	}.check(t, SurveyHost)
}

func TestSurveyContainerd(t *testing.T) {
	const config, quay = "etc/containerd/config.toml", "etc/containerd/certs.d/quay.io/hosts.toml"
	const paths = "[plugins.cri.registry]\nconfig_path = '/a:/b'"
	const mirrors = "[plugins.cri.registry.mirrors.'docker.io']\nendpoint = ['http://127.0.0.1:5000']"
	bare := hostFiles{"run/containerd/containerd.sock": ""}
	manual := bare.with(config, paths).with("b/_default/hosts.toml", toNode)
	importing := manual.with(config, "imports = ['conf.d/*.toml']")
	setUp := afterSetup(t, "containerd", "run/containerd/containerd.sock")
	const imported, images = "etc/containerd/conf.d/a.toml", "[plugins.'io.containerd.cri.v1.images']"
	both := manual.with(config, "imports = ['conf.d/*.toml']\n"+paths)
	version3 := setUp.with(config, "version = 3\nimports = ['conf.d/*.toml']\n"+
		"[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '/etc/containerd/certs.d'")

	surveyCases{
		"bare":               {bare, "containerd none none unconfigured"},
		"registry.mirrors":   {bare.with(config, mirrors), "containerd ? ?"},
		"manual":             {manual, "containerd all all"},
		"manual with Docker": {manual.with("run/docker.sock", ""), "containerd all all docker none none"},
		"mirrors and Docker": {bare.with(config, mirrors).with("run/docker.sock", ""), "docker none none"},
		"hidden default":     {manual.with("a/quay.io/ca.crt", ""), "containerd all none"},
		"import":             {importing.with(imported, paths), "containerd all all"},
		"unrelated import":   {both.with(imported, "[plugins.other]"), "containerd all all"},
		"replacing import":   {both.with(imported, "[plugins.cri.containerd.runtimes.nvidia]"), "containerd ? ?"},
		"merged import":      {version3.with(imported, images), "containerd all all"},
		"unreadable import":  {importing.with("etc/containerd/conf.d", denied), "containerd ? ?"},
		"setup":              {setUp, "containerd all all"},
		"server only":        {setUp.with(quay, "server = 'http://127.0.0.1:5000'"), "containerd all all"},
		"second host":        {setUp.with(quay, toOther+toNode), "containerd all none lost-if-pinned"},
		"invalid":            {setUp.with(quay, toNode+"="), "containerd all none lost-if-pinned"},
		"other config_path":  {setUp.with(config, paths), "containerd none none lost"},
		"unreadable config":  {setUp.with(config, denied), "containerd ? ?"},
		"unreadable hosts":   {setUp.with(quay, denied), "containerd all ?"},
	}.check(t, SurveyHost)
}

// Without config_path, the mirror is lost only if setup wrote that key and nothing else may make containerd use it.
func TestSurveyContainerdWithoutConfigPath(t *testing.T) {
	const config, lost, unknown = "etc/containerd/config.toml", "containerd none none lost", "containerd ? ?"
	const images = "version = 3\n[plugins.'io.containerd.cri.v1.images']\n"
	const transfer = "version = 3\n[plugins.'io.containerd.transfer.v1.local']\n"
	const oldCRI = "[plugins.'io.containerd.grpc.v1.cri']\n"
	const version2 = "version = 2\n" + oldCRI
	const certsDir = "config_path = '/etc/containerd/certs.d/'"
	const defaults = `use_local_image_pull = false
discard_unpacked_layers = false
image_pull_with_sync_fs = false
disable_snapshot_annotations = true
max_concurrent_downloads = 3
registry = {config_path = '', configs = {}, auths = {}}`

	setUp := afterSetup(t, "containerd", "run/containerd/containerd.sock")
	replaced := func(text string) hostFiles { return setUp.with(config, text) }
	manual := replaced(images)
	delete(manual, "etc/containerd/"+recordFile)
	importing := replaced("version = 3\nimports = ['a.toml']")

	surveyCases{
		"empty":               {replaced(""), lost},
		"version 2":           {replaced(version2), lost},
		"defaults":            {replaced(images + defaults), lost},
		"other mirrors":       {replaced(images + "registry.mirrors.'docker.io'.endpoint = ['https://a.test']"), lost},
		"other directory":     {replaced(transfer + "config_path = '/a'"), lost},
		"transfer downloads":  {replaced(transfer + "max_concurrent_downloads = 8"), lost},
		"other plugin off":    {replaced("disabled_plugins = ['zfs']"), lost},
		"manual":              {manual, unknown},
		"CRI off":             {replaced("disabled_plugins = ['cri']"), unknown},
		"transfer path":       {replaced(transfer + certsDir), unknown},
		"old plugin name":     {replaced("version = 3\n" + oldCRI + "registry." + certsDir), unknown},
		"local pull":          {replaced(images + "use_local_image_pull = true"), unknown},
		"discard":             {replaced(images + "discard_unpacked_layers = true"), unknown},
		"sync":                {replaced(images + "image_pull_with_sync_fs = true"), unknown},
		"annotations":         {replaced(images + "disable_snapshot_annotations = false"), unknown},
		"downloads":           {replaced(images + "max_concurrent_downloads = 0"), unknown},
		"configs":             {replaced(images + "registry.configs.'a.test'.auth.username = 'a'"), unknown},
		"auths":               {replaced(images + "registry.auths.'a.test'.username = 'a'"), unknown},
		"version 2 discard":   {replaced(version2 + "containerd.discard_unpacked_layers = true"), unknown},
		"version 2 downloads": {replaced(version2 + "max_concurrent_downloads = 8"), unknown},
		"imported setting":    {importing.with("etc/containerd/a.toml", images+"use_local_image_pull = true"), unknown},
	}.check(t, SurveyHost)
}

func TestSurveyPod(t *testing.T) {
	all := hostFiles{"_default/hosts.toml": toNode}

	surveyCases{
		"default":        {all, "containerd all all"},
		"deleted":        {nil, "containerd none none lost"},
		"overwritten":    {all.with("quay.io/hosts.toml", ""), "containerd all none lost-if-pinned"},
		"k3s":            {all.with("docker.io", denied), "containerd ? all"},
		"file link":      {all.with("docker.io/hosts.toml", brokenLink), "containerd ? all"},
		"directory link": {all.with("docker.io", brokenLink), "containerd ? all"},
	}.check(t, SurveyPod)
}

func TestSurveyPodmanAndCRIO(t *testing.T) {
	const conf, later = "etc/containers/registries.conf", "etc/containers/registries.conf.d/zzz.conf"
	const quay = "[[registry]]\nlocation = 'quay.io'\n"
	const hub = "[[registry]]\nlocation = 'docker.io'\n"
	const podman6 = "etc/containers/registries.rootful.conf.d/a.conf"
	const block = quay + "blocked = true\n"
	const slash = "[[registry]]\nlocation = 'quay.io/'\n"
	const wildcard = "[[registry]]\nprefix = '*.io'\nblocked = true"
	const node = "[[registry.mirror]]\nlocation = '127.0.0.1:5000/quay.io'\n"
	const other = "[[registry.mirror]]\nlocation = 'a'\n"
	redirect := func(to string) string { return fmt.Sprintf("[[registry]]\nprefix = 'quay.io'\nlocation = %q", to) }
	bare := hostFiles{"usr/bin/podman": ""}
	setUp := afterSetup(t, "podman", "usr/bin/podman")
	skippedHub := setUp.with(conf+".d/zz-pullonce.conf", dropInHeader+quay+node) // as with a GPG policy

	surveyCases{
		"bare":                 {bare, "podman none none"},
		"service":              {bare.with("run/podman/podman.sock", ""), "podman none none unconfigured"},
		"bare CRI-O":           {bare.with("run/crio/crio.sock", ""), "crio none none unconfigured"},
		"manual":               {bare.with(conf, quay+node), "podman none public"},
		"second mirror":        {bare.with(conf, quay+other+node), "podman none none"},
		"no fallback":          {bare.with(conf, block+node), "podman none public"},
		"location":             {bare.with(conf, redirect("127.0.0.1:5000/quay.io")), "podman none public"},
		"unreadable directory": {bare.with(conf+".d", denied), "podman ? ?"},
		"setup":                {setUp, "podman public public"},
		"setup of CRI-O":       {afterSetup(t, "crio", "run/crio/crio.sock"), "crio public public"},
		"emptied":              {setUp.with(conf+".d/zz-pullonce.conf", ""), "podman none none lost"},
		"skipped Docker Hub":   {skippedHub, "podman none public"},
		"later Docker Hub":     {setUp.with(later, "[[registry]]\nlocation = 'docker.io'"), "podman none public lost"},
		"harmless entry":       {setUp.with(conf, quay+other), "podman public public"},
		"block":                {setUp.with(conf, block), "podman public public override"},
		"block with slash":     {setUp.with(conf, slash+"blocked = true"), "podman public public override"},
		"entry with slash":     {setUp.with(conf, slash), "podman public public"},
		"wildcard block":       {setUp.with(conf, wildcard), "podman public public override"},
		"redirect":             {setUp.with(conf, redirect("corp.test")), "podman public public override"},
		"later block":          {setUp.with(later, block), "podman public"},
		"later redirect":       {setUp.with(later, redirect("corp.test")), "podman public none"},
		"Podman 6 block":       {setUp.with(podman6, block), "podman public public override"},
		"other mirror":         {skippedHub.with(conf, hub+other), "podman none public lost"},
		"unreadable file":      {setUp.with(conf, block).with(later, denied), "podman ? ?"},
	}.check(t, SurveyHost)
}
