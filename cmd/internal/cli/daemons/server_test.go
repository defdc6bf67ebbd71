package daemons

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/storagenode"
)

func TestIOMode(t *testing.T) {
	for _, m := range []image.Mode{image.Auto, image.Direct, image.Buffered} {
		var c storagenode.Config
		f := pflag.NewFlagSet("server", pflag.ContinueOnError)
		addServerFlags(f, &c)
		if err := f.Parse([]string{"--io-mode", m.String()}); err != nil || c.ImageMode() != m {
			t.Errorf("--io-mode %s: %s, %v", m, c.ImageMode(), err)
		}
	}
}

func TestChecksumFlags(t *testing.T) {
	for args, want := range map[string]string{
		"": "67108864 168h0m0s 3",
		"--checksum-cache 256KiB --scrub-interval 30d --corruption-limit 9": "262144 720h0m0s 9",
		"--checksum-cache 1Gi --scrub-interval 0 --corruption-limit 0":      "1073741824 0s 0",
		"--scrub-interval 90m":    " 1h30m0s ",
		"--checksum-cache 255KiB": "must be 256KiB or more",
		"--checksum-cache 0":      "must be 256KiB or more",
		"--checksum-cache much":   "is not a size",
		"--scrub-interval 7":      "with a unit",
		"--scrub-interval -1h":    "positive",
		"--corruption-limit -1":   "invalid argument",
	} {
		var c storagenode.Config
		f := pflag.NewFlagSet("server", pflag.ContinueOnError)
		addServerFlags(f, &c)
		err := f.Parse(strings.Fields(args))
		if got := fmt.Sprint(c.ChecksumCache, c.ScrubInterval, c.CorruptionLimit, err); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", args, got, want)
		}
	}
}
