"""The kinds of notification about an alert. The values appear in records and in notifications."""

FIRING = "firing"
WORSE = "worse"
RESOLVED = "over"
