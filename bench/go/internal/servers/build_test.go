// Tests the warning about unoptimised servers.

package servers

import (
	"os"
	"strings"
	"testing"
)

func TestStartWarnsOnceOfAnUnoptimisedServer(t *testing.T) {
	var output strings.Builder
	warnings = &output
	defer func() { warnings = os.Stderr }()
	checkedPrograms.Clear()

	const unoptimised = "../../../tests/unoptimised.sh"
	for _, program := range []string{"true", unoptimised, unoptimised} {
		cluster, err := Plan(t.TempDir(), "test", 1)
		if err == nil {
			err = cluster.Start(EtcdCommand(program), func(error) {})
		}
		if err != nil {
			t.Fatal(err)
		}
		cluster.Stop()
	}

	text := output.String()
	if !strings.HasPrefix(text, unoptimised+" is an unoptimised build") || strings.Count(text, "\n") != 1 {
		t.Fatalf("expected one warning, got %q", text)
	}
}
