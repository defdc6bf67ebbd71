package backup

import "encoding/json"

// Settings is a JSON object of strings, kept as its text so that a Snapshot stays comparable.
type Settings string

// SettingsOf encodes some values.
func SettingsOf(values map[string]string) Settings {
	text, _ := json.Marshal(values) // strings always have an encoding
	return Settings(text)
}

// Values returns nil for empty settings.
func (s Settings) Values() (values map[string]string) {
	_ = json.Unmarshal([]byte(s), &values) // any other text comes from SettingsOf
	return values
}

// MarshalJSON implements json.Marshaler.
func (s Settings) MarshalJSON() ([]byte, error) { return json.Marshal(s.Values()) }

// UnmarshalJSON implements json.Unmarshaler.
func (s *Settings) UnmarshalJSON(data []byte) error {
	var values map[string]string
	err := json.Unmarshal(data, &values)
	*s = SettingsOf(values)
	return err
}
