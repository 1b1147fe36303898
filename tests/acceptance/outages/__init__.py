"""Programs outlive failures of the control plane. `__main__` describes the test."""
