package state

import (
	"testing"
	"time"
)

func TestPinExpiryUsesCommandTimestamps(t *testing.T) {
	s := newScript(t)
	until := s.now.Add(10 * time.Second)
	s.must(PutPin{"nginx:1", blob("x"), until})
	s.must(PutPin{"nginx:2", blob("y"), time.Time{}})
	if p, ok := s.View().Pin("nginx:1"); !ok || p.Digest != blob("x") || !p.Until.Equal(until) {
		t.Errorf("Pin() = %+v, %v; want the digest of x, expiring at %v", p, ok, until)
	}

	s.wait(time.Hour)
	s.must(SetSetting{"anything", []byte{1}})
	if _, ok := s.View().Pin("nginx:1"); ok {
		t.Error("pin still exists after its expiry time; want it removed")
	}
	if _, ok := s.View().Pin("nginx:2"); !ok {
		t.Error("pin without an expiry time was removed; want it kept")
	}

	s.must(PutPin{"nginx:2", blob("z"), s.now.Add(time.Minute)})
	s.must(PutPin{"nginx:2", blob("z"), time.Time{}})
	s.wait(time.Hour)
	s.must(SetSetting{"anything", nil})
	if _, ok := s.View().Pin("nginx:2"); !ok {
		t.Error("permanent pin inherited the expiry time of the pin it replaced; want it kept")
	}
	if v := s.View().Setting("anything"); v != nil {
		t.Errorf("Setting(deleted key) = %q; want nil", v)
	}

	s.must(Unpin{"nginx:2"})
	if _, ok := s.View().Pin("nginx:2"); ok {
		t.Error("pin still exists after Unpin; want it removed")
	}
}
