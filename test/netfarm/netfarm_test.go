//go:build system

package netfarm_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

func addHost(t *testing.T, farm *netfarm.Farm, name string, link netfarm.NetworkLink) *netfarm.Host {
	t.Helper()
	h, err := farm.AddHost(t.Context(), name, link)
	if err != nil {
		t.Fatal(err)
	}
	return h
}

// serve starts a TCP server on h that sends size bytes to each client. It returns the server's address.
func serve(t *testing.T, h *netfarm.Host, size int) string {
	t.Helper()
	l, err := h.Listen(t.Context(), "tcp", h.Addr().String()+":0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })

	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				_, _ = conn.Write(make([]byte, size))
				_ = conn.Close()
			}()
		}
	}()

	return l.Addr().String()
}

func fetch(ctx context.Context, h *netfarm.Host, address string) (int64, error) {
	conn, err := h.Dial(ctx, "tcp", address)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	return io.Copy(io.Discard, conn)
}

// Hosts can connect to each other, but not to the test machine's loopback interface.
func TestHostReachesPeersButNotMachineLoopback(t *testing.T) {
	farm := systemtest.NewFarm(t)
	a := addHost(t, farm, "a", netfarm.NetworkLink{})
	b := addHost(t, farm, "b", netfarm.NetworkLink{})

	address := serve(t, a, 1000)
	if n, err := fetch(t.Context(), b, address); n != 1000 || err != nil {
		t.Errorf("fetch from host a = %d bytes, %v; want 1000 bytes, nil", n, err)
	}

	outside, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = outside.Close() }()
	if _, err := fetch(t.Context(), b, outside.Addr().String()); err == nil {
		t.Error("host b connected to the test machine's loopback interface; want an error")
	}
}

func TestLinkRateLimitAppliesInBothDirections(t *testing.T) {
	farm := systemtest.NewFarm(t)
	a := addHost(t, farm, "a", netfarm.NetworkLink{Rate: 80e6})
	b := addHost(t, farm, "b", netfarm.NetworkLink{})

	for from, to := range map[*netfarm.Host]*netfarm.Host{a: b, b: a} {
		// An 80 Mbit/s link carries at most 10 MB/s, including packet headers.
		if got := awaitGoodput(t, from, to, 1e6); got > 10e6 {
			t.Errorf("throughput from host %s to %s = %.0f bytes/s; want at most 10 MB/s", from.Name(), to.Name(), got)
		}
	}

	if err := a.Shape(t.Context(), netfarm.NetworkLink{}); err != nil {
		t.Fatal(err)
	}
	awaitGoodput(t, b, a, 15e6)
}

// awaitGoodput measures a link until its throughput reaches minRate bytes per second, and returns the last result. It
// retries because measurements can be low on a busy machine.
func awaitGoodput(t *testing.T, from, to *netfarm.Host, minRate float64) (got float64) {
	t.Helper()
	err := process.Poll(systemtest.Context(t, 3*time.Minute), func(ctx context.Context) (err error) {
		got, err = netfarm.Goodput(ctx, from, to, 500*time.Millisecond)
		if err == nil && got < minRate {
			err = fmt.Errorf("throughput = %.0f bytes/s; want at least %.0f", got, minRate)
		}
		return err
	})
	if err != nil {
		t.Fatalf("measure throughput from host %s to %s: %v", from.Name(), to.Name(), err)
	}
	return got
}

func TestHostIsUnreachableWhileDisconnected(t *testing.T) {
	farm := systemtest.NewFarm(t)
	a := addHost(t, farm, "a", netfarm.NetworkLink{})
	b := addHost(t, farm, "b", netfarm.NetworkLink{})
	address := serve(t, a, 10)
	if _, err := fetch(t.Context(), b, address); err != nil {
		t.Fatal(err)
	}

	if err := a.Disconnect(t.Context()); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err := fetch(ctx, b, address)
	if timeout, ok := errors.AsType[net.Error](err); !ok || !timeout.Timeout() {
		t.Errorf("fetch from a disconnected host: error = %v; want a timeout", err)
	}

	if err := a.Reconnect(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := fetch(t.Context(), b, address); err != nil {
		t.Errorf("fetch after Reconnect: %v", err)
	}
}

// A program sees its host's /etc/hosts file, its own bind mounts and its own PID namespace.
func TestRunUsesPrivateNamespaces(t *testing.T) {
	farm := systemtest.NewFarm(t)
	a := addHost(t, farm, "a", netfarm.NetworkLink{})
	b := addHost(t, farm, "b", netfarm.NetworkLink{})
	if err := a.Resolve(netfarm.OneName("quay.io").At(b)); err != nil {
		t.Fatal(err)
	}

	hostnameFile := filepath.Join(farm.Dir(), "own")
	if err := os.WriteFile(hostnameFile, []byte("own\n"), 0o644); err != nil {
		t.Fatal(err)
	}

	out, err := a.Run(t.Context(), netfarm.Spec{
		Args:    []string{"sh", "-c", "getent hosts quay.io; cat /etc/hostname; echo $$"},
		Binds:   map[string]string{"/etc/hostname": hostnameFile},
		OwnPIDs: true,
	})
	fields := strings.Fields(out)
	if err != nil || len(fields) != 4 || fields[0] != b.Addr().String() || fields[2] != "own" || fields[3] != "1" {
		t.Errorf("Run() = %q, %v; want host b's address, the bind-mounted file's contents and PID 1", out, err)
	}
}

func TestStartErrorIncludesLogIfProgramExitsEarly(t *testing.T) {
	h := addHost(t, systemtest.NewFarm(t), "a", netfarm.NetworkLink{})
	_, err := h.Start(t.Context(), netfarm.Spec{
		Args:  []string{"sh", "-c", "echo no luck >&2; exit 3"},
		Ready: func(context.Context) error { return errors.New("not yet") },
	})
	if exitErr, ok := errors.AsType[*process.ExitedError](err); !ok || !strings.Contains(err.Error(), "no luck") {
		t.Errorf("Start() error = %v (as ExitedError: %v); want an ExitedError with the program's log", err, exitErr)
	}
}

func TestCloseReleasesAllResources(t *testing.T) {
	farm := systemtest.NewFarm(t)
	h := addHost(t, farm, "a", netfarm.NetworkLink{})
	pidFile := filepath.Join(h.Dir(), "child.pid")
	var child int
	p, err := h.Start(t.Context(), netfarm.Spec{
		// The script ignores SIGTERM and starts a child process in a separate session.
		Args: []string{"sh", "-c", `trap '' TERM; setsid sleep 1000 & echo $! >"$0"; exec sleep 1000`, pidFile},
		Ready: func(context.Context) error {
			text, _ := os.ReadFile(pidFile)
			if _, err := fmt.Sscan(string(text), &child); err != nil || !runsSleep(child) {
				return errors.New("child process has not started")
			}
			return nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := farm.Close(); err != nil {
		t.Fatal(err)
	}
	select {
	case <-p.Done():
	default:
		t.Error("program is still running after Close")
	}
	checkKilled(t, child)
	checkRemoved(t, farm)

	_, err = farm.AddHost(t.Context(), "b", netfarm.NetworkLink{})
	if err == nil || !strings.Contains(err.Error(), "farm is closed") {
		t.Errorf("AddHost() after Close = %v; want an error reporting that the farm is closed", err)
	}
}

// runsSleep reports whether the process is running "sleep 1000". It returns false for a zombie.
func runsSleep(pid int) bool {
	args, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return string(args) == "sleep\x001000\x00"
}

// checkKilled checks that a "sleep 1000" process exits within a minute.
func checkKilled(t *testing.T, pid int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	err := process.Poll(ctx, func(context.Context) error {
		if runsSleep(pid) {
			return fmt.Errorf("process %d is still running; want it to be killed", pid)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

// checkRemoved checks that a farm's directory, network namespaces and mounts no longer exist.
func checkRemoved(t *testing.T, farm *netfarm.Farm) {
	t.Helper()
	name := filepath.Base(farm.Dir())
	for _, pattern := range []string{farm.Dir(), "/var/run/netns/" + name + "*"} {
		if found, _ := filepath.Glob(pattern); len(found) > 0 {
			t.Errorf("paths %v still exist after Close; want them removed", found)
		}
	}

	mounts, err := os.ReadFile("/proc/self/mounts")
	if err != nil || strings.Contains(string(mounts), name) {
		t.Errorf("/proc/self/mounts is unreadable or still lists the farm's mounts (read error: %v)", err)
	}
}

// TestMain acts as the helper process for TestNewRemovesAbandonedFarm if NETFARM_TEST_ABANDON is set. The helper
// creates a farm, prints its directory and waits to be killed.
func TestMain(m *testing.M) {
	if os.Getenv("NETFARM_TEST_ABANDON") == "" {
		os.Exit(m.Run())
	}

	ctx := context.Background()
	farm, err := netfarm.New(ctx, netfarm.Config{})
	if err != nil {
		panic(err)
	}
	h, err := farm.AddHost(ctx, "a", netfarm.NetworkLink{})
	if err != nil {
		panic(err)
	}

	p, err := h.Start(ctx, netfarm.Spec{Args: []string{"sleep", "1000"}})
	if err != nil {
		panic(err)
	}

	_, _ = os.Stdout.WriteString(farm.Dir() + "\n")
	<-p.Done()
}

func TestNewRemovesAbandonedFarm(t *testing.T) {
	active := systemtest.NewFarm(t)
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), "NETFARM_TEST_ABANDON=1")
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	line, err := bufio.NewReader(stdout).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	dir := strings.TrimSpace(line)
	if _, err := os.Stat(dir); err != nil {
		t.Errorf("Stat(helper's farm directory) = %v; want it to exist while the helper is running", err)
	}

	_ = cmd.Process.Kill()
	if err := cmd.Wait(); err == nil || cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		t.Fatalf("helper process exited with %v; want SIGKILL", err)
	}

	systemtest.NewFarm(t)
	for _, pattern := range []string{dir, "/var/run/netns/" + filepath.Base(dir) + "*"} {
		if found, _ := filepath.Glob(pattern); len(found) > 0 {
			t.Errorf("abandoned farm paths %v still exist after New; want them removed", found)
		}
	}

	if _, err := os.Stat(active.Dir()); err != nil {
		t.Errorf("Stat(active farm directory) = %v; want New to preserve the directory", err)
	}
}

func TestHostDelayAddsLatencyAndLimitsBandwidth(t *testing.T) {
	t.Parallel()
	const delay = 50 * time.Millisecond
	const rate = 8e6
	farm := systemtest.NewFarm(t)
	near := addHost(t, farm, "near", netfarm.NetworkLink{})
	far := addHost(t, farm, "far", netfarm.NetworkLink{})
	if err := far.Delay(t.Context(), delay, rate); err != nil {
		t.Fatal(err)
	}

	if got, err := netfarm.RoundTrip(t.Context(), near, far); err != nil || got < delay {
		t.Errorf("round-trip time to the delayed host = %v (error: %v); want at least %v", got, err, delay)
	}

	got, err := netfarm.Goodput(t.Context(), far, near, 2*time.Second)
	if err != nil || got == 0 || got > 1.5*rate/8 {
		t.Errorf("throughput from the delayed host = %.0f bytes/s (error: %v); want about %.0f bytes/s",
			got, err, rate/8)
	}
}
