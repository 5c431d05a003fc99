package trust

import (
	"bytes"
	"testing"
	"time"
)

func TestAFounderDoesNotChangeTheCatalogOfAnotherFarm(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		record := farm.record()
		other := farm.open("other")
		if err := other.Found(); err != nil {
			t.Fatal(err)
		}
		own := other.State()
		other.start()
		if !other.OtherFarmAt(t.Context(), "a") || other.OtherFarmAt(t.Context(), "other") || other.OtherFarmAt(t.Context(), "nowhere") {
			t.Error("OtherFarmAt() is not true for the address of the other farm's node alone")
		}
		farm.eventually(time.Minute, "the other founder raises an alarm", func() bool { return len(other.Alarms()) == 1 })
		if _, err := other.Revoke(t.Context(), "a"); err == nil {
			t.Error("Revoke() of the other founder = nil; want an error")
		}
		time.Sleep(3 * time.Hour)
		if got := farm.record(); got.GetEpoch() != record.GetEpoch() || !bytes.Equal(got.GetCas().GetCertificates()[0], a.State().CAs[0]) {
			t.Errorf("the catalog's record has changed: epoch %d; want %d", got.GetEpoch(), record.GetEpoch())
		}
		if got := other.State(); got.Epoch != own.Epoch || !bytes.Equal(got.CAs[0], own.CAs[0]) {
			t.Errorf("the other founder has the state of the farm, epoch %d; want its own", got.Epoch)
		}
		if alarms := a.Alarms(); len(alarms) != 0 {
			t.Errorf("Alarms() of the farm's own node = %q; want none", alarms)
		}
	})
}

func TestOneOfTwoFoundersGetsTheCatalog(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		farm.setVoters("a", "b")
		both := []*virtualNode{farm.open("a"), farm.open("b")}
		for _, n := range both {
			if err := n.Found(); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range both {
			n.start()
		}
		farm.eventually(time.Minute, "one of them raises an alarm", func() bool { return len(both[0].Alarms())+len(both[1].Alarms()) == 1 })
		time.Sleep(2 * time.Hour)
		for _, n := range both {
			farm.mu.Lock()
			_, stored := farm.catalog[nodeKeysKey+n.id]
			farm.mu.Unlock()
			if stored != (len(n.Alarms()) == 0) {
				t.Errorf("%s: alarms %q, key stored in the catalog: %v", n.id, n.Alarms(), stored)
			}
		}
	})
}

func TestAFalseEpochCostsFewReads(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b")
		before := farm.reads.Load()
		for range 10_000 {
			all[1].NoteEpoch(1 << 60)
			time.Sleep(100 * time.Millisecond)
		}
		if got, want := all[1].State().Epoch, all[0].State().Epoch; got != want {
			t.Errorf("epoch %d; want %d", got, want)
		}
		if reads := farm.reads.Load() - before; reads > 60 {
			t.Errorf("a false epoch has caused %d reads of the catalog in 1000 s; want a few", reads)
		}
	})
}
