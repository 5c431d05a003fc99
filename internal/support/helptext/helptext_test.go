package helptext_test

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/support/helptext"
)

func TestHideBooleanValues(t *testing.T) {
	root := &cobra.Command{Use: "root"}
	root.PersistentFlags().Bool("quiet", false, "print less")
	child := &cobra.Command{Use: "child", Run: func(*cobra.Command, []string) {}}
	child.Flags().Bool("wait", true, "wait for it")
	root.AddCommand(child)
	helptext.HideBooleanValues(root)

	var out strings.Builder
	root.SetOut(&out)
	root.SetArgs([]string{"child", "--help"})
	if err := root.Execute(); err != nil {
		t.Fatal(err)
	}

	for _, want := range []string{
		"--help   help for child\n", "--wait   wait for it (default true)\n", "--quiet   print less\n",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("help = %q; want it to contain %q", &out, want)
		}
	}
}
