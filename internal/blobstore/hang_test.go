package blobstore_test

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/baddisk"
)

func openOnBadDisk(t *testing.T) (*blobstore.Store, *baddisk.Disk) {
	t.Helper()
	bad := &baddisk.Disk{}
	s, err := blobstore.OpenOn(blobstore.Default(t.TempDir()), slog.New(slog.DiscardHandler), bad)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		bad.Repair()
		synctest.Wait()
		_ = s.Close()
	})
	return s, bad
}

// While the disk hangs, Put and StartUpload fail with ErrHung, but OpenPartial waits for the disk to recover (P3).
func TestDiskHangFailsUploadsButDelaysDownloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, bad := openOnBadDisk(t)
		bad.Freeze()

		small := []byte("small")
		err := s.Put(t.Context(), oci.FromBytes(oci.SHA256, small), small, blobstore.Origin{})
		if !errors.Is(err, blobstore.ErrHung) {
			t.Errorf("Put = %v; want ErrHung", err)
		}
		if _, err := s.StartUpload(oci.Repository{}, oci.SHA256); !errors.Is(err, blobstore.ErrHung) {
			t.Errorf("StartUpload = %v; want ErrHung", err)
		}

		opened := make(chan error)
		go func() {
			p, err := s.OpenPartial(piece.Common(oci.FromBytes(oci.SHA256, []byte("other")), 5))
			if err == nil {
				p.Close()
			}
			opened <- err
		}()

		time.Sleep(26 * time.Second)
		if !s.Unwritable() || s.IsPersistentlyHung() {
			t.Errorf("after a 29s disk hang, Unwritable = %v and IsPersistentlyHung = %v; want true and false",
				s.Unwritable(), s.IsPersistentlyHung())
		}
		if time.Sleep(time.Second); !s.IsPersistentlyHung() {
			t.Error("IsPersistentlyHung() = false after the disk hung for 30s; want true")
		}
		if alarm := s.Usage().Alarm; !strings.Contains(alarm, "is unresponsive") {
			t.Errorf("Alarm = %q; want it to report an unresponsive disk", alarm)
		}

		bad.Repair()
		if err := <-opened; err != nil {
			t.Errorf("OpenPartial = %v; want nil once the disk recovers", err)
		}
		synctest.Wait()
		if _, err := s.Stat(oci.FromBytes(oci.SHA256, small)); s.IsHung() || err != nil {
			t.Errorf("after the disk recovered: IsHung = %v, Stat = %v; want false, nil", s.IsHung(), err)
		}
	})
}

// A long-running operation does not count as a disk hang as long as disk probes succeed.
func TestDiskHangNotReportedForSlowOperation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, bad := openOnBadDisk(t)
		defer s.WatchDisk()()

		time.Sleep(time.Minute)
		if s.IsHung() {
			t.Error("IsHung = true while disk probes succeed; want false")
		}

		bad.Freeze()
		time.Sleep(3 * time.Second)
		synctest.Wait()
		if !s.IsHung() {
			t.Fatal("IsHung = false 3s after the disk froze; want true")
		}
	})
}

func TestDiskHangDoesNotBlockCallerIndefinitely(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, bad := openOnBadDisk(t)
		bad.Freeze()
		if err := s.UnlessDiskHangs(func() error { bad.AwaitThaw(); return nil }); !errors.Is(err, blobstore.ErrHung) {
			t.Errorf("operation on a hung disk returned %v; want ErrHung", err)
		}
	})
}
