package driver

import (
	"fmt"
	"regexp"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
)

// withoutSecrets returns req without the fields that CSI marks as secret, or req itself if they are
// empty.
func withoutSecrets(req any) any {
	m, ok := req.(proto.Message)
	if !ok {
		return req
	}
	stripped := m
	for f := range m.ProtoReflect().Range {
		if isSecret(f) {
			stripped = proto.Clone(stripped)
			stripped.ProtoReflect().Clear(f)
		}
	}
	return stripped
}

func isSecret(f protoreflect.FieldDescriptor) bool {
	return proto.HasExtension(f.Options(), csispec.E_CsiSecret) && proto.GetExtension(f.Options(), csispec.E_CsiSecret).(bool)
}

// minHidden is the shortest value that is redacted. Shorter ones would match ordinary words.
const minHidden = 8

// optionKey matches the key at the start of a mount flag, with its separator. Text that is not
// spelled like an option's name may be a secret.
var optionKey = regexp.MustCompile(`^[a-z][a-z_]{0,23}([=,]|$)`)

// redact removes from text the request values that may hold a secret: secrets, mount options, and
// the volume and publish contexts, except for the keys of options, ids that this driver set and the
// names of transit keys. Except for passphrases, it also matches prefixes, because an error may
// quote a truncated value.
func redact(req any, text string) string {
	if secrets := volumeSecrets(req); len(secrets) > 0 {
		req, text = withoutSecrets(req), redactPassphrases(secrets, text)
	}
	m, ok := req.(proto.Message)
	if !ok {
		return text
	}
	hide(m.ProtoReflect(), func(value, instead string, public int) {
		text = replace(text, value, instead, max(minHidden, public+1))
		if _, v, isPair := strings.Cut(value, "="); isPair {
			text = replace(text, v, instead, minHidden)
		}
	})
	return text
}

// redactPassphrases matches only whole values. A passphrase may start with a word of the message,
// which a gap in its place would reveal.
func redactPassphrases(secrets map[string]string, text string) string {
	for key, value := range secrets {
		if value = strings.TrimSpace(value); len(value) >= minHidden && !kms.NamesKeys(key) {
			text = strings.ReplaceAll(text, value, "(secret)")
		}
	}
	return text
}

// replace substitutes instead for every prefix of value in text that has at least shortest bytes.
func replace(text, value, instead string, shortest int) string {
	if len(value) < shortest {
		return text
	}
	var b strings.Builder
	for {
		at := strings.Index(text, value[:shortest])
		if at < 0 {
			break
		}
		end := shortest
		for end < len(value) && at+end < len(text) && value[end] == text[at+end] {
			end++
		}
		b.WriteString(text[:at])
		b.WriteString(instead)
		text = text[at+end:]
	}
	b.WriteString(text)
	return strings.ToValidUTF8(b.String(), "")
}

// hide calls found with each string of a message that may be a secret, its placeholder, and the
// length of its prefix that is no secret.
func hide(m protoreflect.Message, found func(value, instead string, public int)) {
	for f, v := range m.Range {
		switch name := string(f.Name()); {
		case f.IsMap() && isSecret(f):
			eachValue(v.Map(), func(s string) { found(s, "(secret)", 0) })
		case f.IsMap() && (name == "publish_context" || name == "volume_context"):
			eachValue(v.Map(), func(s string) {
				if _, err := block.ParseUUID(s); err != nil {
					found(s, "("+strings.ReplaceAll(name, "_", " ")+")", 0)
				}
			})
		case f.IsList() && name == "mount_flags":
			for i := range v.List().Len() {
				flag := v.List().Get(i).String()
				found(flag, fmt.Sprintf("(mount flag %d)", i+1), len(optionKey.FindString(flag)))
			}
		case f.IsList() && f.Message() != nil:
			for i := range v.List().Len() {
				hide(v.List().Get(i).Message(), found)
			}
		case !f.IsMap() && f.Message() != nil:
			hide(v.Message(), found)
		}
	}
}

func eachValue(m protoreflect.Map, f func(string)) {
	for key, v := range m.Range {
		if s, ok := v.Interface().(string); ok && !kms.NamesKeys(key.String()) {
			f(s)
		}
	}
}
