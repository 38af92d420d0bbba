"""State that all components of a running node share: settings, the state folder and publish/subscribe topics."""
