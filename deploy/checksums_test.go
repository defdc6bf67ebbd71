package deploy_test

import (
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/deploy"
)

func TestChecksumValuesBecomeFlags(t *testing.T) {
	flag := regexp.MustCompile(`--(checksum-cache|scrub-interval|corruption-limit)=\S*`)
	for values, want := range map[string]string{
		"": "--checksum-cache=64Mi --scrub-interval=7d --corruption-limit=3",
		"checksumCache: 1GiB, scrubInterval: 0, corruptionLimit: 0":       "--checksum-cache=1GiB --scrub-interval=0 --corruption-limit=0",
		"checksumCache: null, scrubInterval: 12h, corruptionLimit: 9":     "--scrub-interval=12h --corruption-limit=9",
		"checksumCache: null, scrubInterval: null, corruptionLimit: null": "", // as with --reuse-values
	} {
		manifests, _, err := deploy.Render("server: {" + values + "}")
		if got := strings.Join(flag.FindAllString(manifests, -1), " "); err != nil || got != want {
			t.Errorf("%s: got %q, %v; want %q", values, got, err, want)
		}
	}
}

func TestBadChecksumValues(t *testing.T) {
	for _, value := range []string{"checksumCache: 64", "checksumCache: 0Mi", "scrubInterval: 7", "scrubInterval: weekly", "corruptionLimit: -1", "corruptionLimit: 1000"} {
		name, _, _ := strings.Cut(value, ":")
		if _, _, err := deploy.Render("server: {" + value + "}"); err == nil || !strings.Contains(err.Error(), "/server/"+name) {
			t.Errorf("%s: %v", value, err)
		}
	}
}
