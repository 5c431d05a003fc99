package farmtest

import (
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestWarmExplainsHowToAddRegistry(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})

		q := imageapi.Request{Images: []string{"own.example/team/app:1"}}
		_, err := f.Nodes[0].Admin().RunImageCommand(t.Context(), imageapi.Warm, q)

		if want := "p2pctl setup --registry HOST"; !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("warming an image from an unlisted registry returned %v; want advice to run %q", err, want)
		}
	})
}
