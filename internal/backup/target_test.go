package backup

import (
	"crypto/x509"
	"encoding/pem"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestTargetValidation(t *testing.T) {
	for _, target := range []Target{
		{URL: "backups"},
		{URL: "/mnt/a b", KeyFile: "key"},
		{URL: "s3://bucket"},
		{URL: "s3://bucket/a/b.c/", Endpoint: "s3.example:9000", Region: "eu-west-1", CAFile: "ca"},
		{URL: "s3://bucket/", Endpoint: "http://[::1]:9000/"},
	} {
		testkit.Check(t, target.Validate())
	}
	for _, target := range []Target{
		{},
		{URL: "bucket/prefix", Endpoint: "s3.example"},
		{URL: "s3:/bucket"},
		{URL: "s3://"},
		{URL: "s3://bucket/../a"},
		{URL: "s3://bucket//a"},
		{URL: "s3://id:SECRET@bucket"},
		{URL: "s3://id:SEC/RET@bucket"},
		{URL: "s3://bucket?key=SECRET"},
		{URL: "https://id:SECRET@s3.example/bucket"},
		{URL: "s3://bucket", Endpoint: "https://id:SECRET@s3.example"},
		{URL: "s3://bucket", Endpoint: "https://s3.example/bucket"},
		{URL: "s3://bucket", Endpoint: "ftp://s3.example"},
		{URL: "s3://bucket", Endpoint: "http://s3.example", CAFile: "ca"},
		{URL: "s3://bucket", Region: "eu west"},
	} {
		err := target.Validate()
		if expectError(t, err, block.ErrInvalid); strings.Contains(err.Error()+target.String(), "SEC") {
			t.Errorf("%s: %v reveals a secret", target, err)
		}
	}
}

func TestCredentialsInTheEnvironment(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "other\n")
	t.Setenv("AWS_SESSION_TOKEN", " token")
	for secret, cause := range map[string]string{"": "is missing", "\n": "is missing", "hid\nden": "has white space"} {
		t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
		_, err := loadAccessKeys("")
		if expectError(t, err, block.ErrInvalid, "AWS_SECRET_ACCESS_KEY "+cause); strings.Contains(err.Error(), "hid") {
			t.Errorf("%v reveals a secret", err)
		}
	}
	t.Setenv("AWS_SECRET_ACCESS_KEY", "\ufeffhid dén\r\n")
	if keys, err := loadAccessKeys(""); err != nil || keys != (accessKeys{"other", "hid dén", "token"}) {
		t.Errorf("the environment gave %q, %v", keys, err)
	}
}

func TestRegionAndEndpointInTheEnvironment(t *testing.T) {
	t.Setenv("AWS_ENDPOINT_URL_S3", "\n")
	t.Setenv("AWS_ENDPOINT_URL", "https://s3.example\r\n")
	t.Setenv("AWS_REGION", "eu-west-1\n")
	if endpoint, region := (Target{}).endpoint(), (Target{}).region(); endpoint != "https://s3.example" || region != "eu-west-1" {
		t.Errorf("got %q and %q", endpoint, region)
	}
}

func TestCredentialsFile(t *testing.T) {
	const settings = "aws_access_key_id = id\naws_secret_access_key = SEC/RET=\n"
	for _, text := range []string{
		"[work]\naws_access_key_id = x\n[default]\n# comment\nregion = r\n" + settings,
		"\ufeff[default]\r\naws_access_key_id=id\r\naws_secret_access_key=SEC/RET=",
		"AWS_ACCESS_KEY_ID=\"id\"\nAWS_SECRET_ACCESS_KEY='SEC/RET='\n",
		"export AWS_ACCESS_KEY_ID=id\nexport AWS_SECRET_ACCESS_KEY=\"SEC/RET=\"\n",
		"[default] # backups\n" + settings,
		"[ default ]\n" + settings,
		"[DEFAULT]\naws_access_key_id = x\n[default]\n" + settings,
		"[default]\naws_access_key_id = id ; mine\n[work]\n[default]\naws_secret_access_key = SEC/RET= # mine",
		testkit.UTF16("[default]\r\n" + settings),
	} {
		if keys, err := loadAccessKeys(writeFile(t, text)); err != nil || keys != (accessKeys{id: "id", secret: "SEC/RET="}) {
			t.Errorf("%q gave %q, %v", text, keys, err)
		}
	}
}

func TestCredentialsFileKeepsEveryCharacterOfASecret(t *testing.T) {
	for _, secret := range []string{"a#b;c", "#a", ";a", `a\`, "`a", "`a`b", "%(aws_access_key_id)s", "a:b=c", "[a]", `a"b'c`, "$a"} {
		name := writeFile(t, "aws_secret_access_key = "+secret+"\naws_access_key_id = id\n")
		if keys, err := loadAccessKeys(name); err != nil || keys != (accessKeys{id: "id", secret: secret}) {
			t.Errorf("%q gave %q, %v", secret, keys, err)
		}
	}
}

func TestWrongCredentialsFile(t *testing.T) {
	const settings = "aws_access_key_id = id\naws_secret_access_key = HIDDEN\n"
	for text, cause := range map[string]string{
		"":                          "AWS_ACCESS_KEY_ID is missing",
		"id:HIDDEN":                 "neither [PROFILE] nor NAME = VALUE",
		"[HIDDEN\n" + settings:      "neither [PROFILE] nor NAME = VALUE",
		"[work]\n" + settings:       "in the profile [default], AWS_ACCESS_KEY_ID is missing",
		testkit.UTF16(settings)[2:]: "not text in UTF-8",
		settings + "aws_session_token = HIDDEN 2":               "AWS_SESSION_TOKEN has white space",
		settings + "[default]\naws_secret_access_key = HIDDEN2": "AWS_SECRET_ACCESS_KEY is set more than once",
		settings + "export AWS_SECRET_ACCESS_KEY=HIDDEN2":       "AWS_SECRET_ACCESS_KEY is set more than once",
	} {
		_, err := loadAccessKeys(writeFile(t, text))
		if expectError(t, err, block.ErrInvalid, "credentials file", cause); strings.Contains(err.Error(), "HIDDEN") {
			t.Errorf("%v reveals a secret", err)
		}
	}
}

func TestKeyFile(t *testing.T) {
	for _, text := range []string{testSecret, testSecret + "\n", "\ufeff" + testSecret + "\r\n\r\n"} {
		if secret, err := loadSecret(writeFile(t, text)); err != nil || string(secret) != testSecret {
			t.Errorf("%q gave %q, %v", text, secret, err)
		}
	}
	// An empty key file must not mean "no encryption".
	for _, name := range []string{writeFile(t, ""), writeFile(t, "short\n"), t.TempDir(), t.TempDir() + "/absent"} {
		_, err := OpenOrCreate(t.Context(), Target{URL: t.TempDir(), Init: true, KeyFile: name})
		expectError(t, err, block.ErrInvalid, "key file")
	}
}

func TestEveryCertificateOfACAFileCounts(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	ours := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	other := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: []byte("of another CA")}))
	for name, text := range map[string]string{
		"with a mark": "\ufeff" + ours, "first of a bundle": "\ufeff" + ours + other,
		"concatenated": "\ufeff" + other + "\ufeff" + ours, "UTF-16": testkit.UTF16(ours),
	} {
		roots, err := loadCAs(writeFile(t, text))
		testkit.Check(t, err)
		if _, err := server.Certificate().Verify(x509.VerifyOptions{Roots: roots}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
